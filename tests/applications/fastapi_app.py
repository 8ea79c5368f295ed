"""FastAPI with static files at the root. As a program, checks it through the addresses in its arguments."""

import asyncio
import os
import sys
from itertools import islice

import httpx
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import Response, StreamingResponse
from fastapi.staticfiles import StaticFiles
from websockets.sync.client import connect

app = FastAPI()


@app.get("/rooms/{room}")
def who(request: Request):
    return {"pid": os.getpid(), "client": request.client.host, "host": request.headers["host"]}


@app.get("/rooms/{room}/raise")
def fail():
    raise RuntimeError("a defect")


@app.post("/rooms/{room}/echo")
async def echo(request: Request):
    return Response(await request.body())


@app.get("/rooms/{room}/events")
async def events():
    async def ticks():
        while True:
            yield "data: tick\n\n"
            await asyncio.sleep(0.05)

    return StreamingResponse(ticks(), media_type="text/event-stream")


@app.websocket("/rooms/{room}/socket")
async def socket(socket: WebSocket):
    await socket.accept()
    async for text in socket.iter_text():
        await socket.send_text(f"{os.getpid()} {text}")


app.mount("/", StaticFiles(directory=os.path.dirname(__file__)))


def check(addr):
    # The sidecar's own address on loopback is one that uvicorn trusts, so the client takes another.
    transport = httpx.HTTPTransport(local_address="127.0.0.2")
    client = httpx.Client(base_url=f"http://{addr}", transport=transport, timeout=30)
    seen = client.get("/rooms/a", headers={"x-forwarded-for": "192.0.2.7", "connection": "x-forwarded-for"}).json()
    assert (seen["client"], seen["host"]) == ("127.0.0.2", addr), seen
    assert client.get("/rooms/a", headers={"x-forwarded-for": "192.0.2.7"}).json() == seen
    assert client.get("/requirements.txt").status_code == 200
    for _ in range(5):
        assert [client.get(path).status_code for path in ("/rooms/a/raise", "/rooms/a")] == [500, 200]
    body = os.urandom((2 << 20) + 1)
    for content in (body, iter([body, b""])):
        assert client.post("/rooms/a/echo", content=content).content == body
    with client.stream("GET", "/rooms/a/events") as response:
        assert list(islice(response.iter_lines(), 3)) == ["data: tick", "", "data: tick"]
    with connect(f"ws://{addr}/rooms/a/socket") as websocket:
        websocket.send("hello")
        assert websocket.recv() == f"{seen['pid']} hello"
    return seen["pid"]


if __name__ == "__main__":
    assert len({check(addr) for addr in sys.argv[1:]}) == 1
