"""Shared Yjs documents on pycrdt-websocket. As a program, edits one through each address."""

import asyncio
import os
import sys

import uvicorn
from pycrdt import Doc, Provider, Text
from pycrdt.websocket import ASGIServer, WebsocketServer
from websockets.asyncio.client import connect


class Channel:
    def __init__(self, socket):
        self.path, self.send, self.recv = "/notes", socket.send, socket.recv

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await self.recv()


async def serve():
    async with WebsocketServer() as documents:
        await uvicorn.Server(uvicorn.Config(ASGIServer(documents), port=int(os.environ["PORT"]))).serve()


async def edit(addr, letter, both_done):
    document = Doc({"text": Text()})
    async with connect(f"ws://{addr}/notes") as socket, Provider(document, Channel(socket)):
        await socket.ping()
        document["text"] += letter
        while sorted(str(document["text"])) != ["a", "b"]:
            await asyncio.sleep(0.05)
        await both_done.wait()


async def check(first, second):
    both_done = asyncio.Barrier(2)
    await asyncio.gather(edit(first, "a", both_done), edit(second, "b", both_done))


asyncio.run(check(*sys.argv[1:]) if sys.argv[1:] else serve())
