"""Chat rooms that live in the memory of one process, and keep their history when they move to another."""

import json
import os
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from fastapi import Depends, FastAPI, HTTPException, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import FileResponse
from pydantic import BaseModel

MAX_HISTORY = 200
MAX_MESSAGE = 1_000
# All processes share this file. Across machines, use a database server.
DATABASE = os.environ.get("CHAT_DATABASE", "chat.sqlite")


@dataclass
class Room:
    place: str
    history: list[str] = field(default_factory=list)
    members: set[WebSocket] = field(default_factory=set)


class Region(BaseModel):
    """The body of a hook. An empty end means unbounded."""

    epoch: int
    start: str
    end: str


app = FastAPI()
rooms: dict[str, Room] = {}


def connect() -> sqlite3.Connection:
    with suppress(FileExistsError):
        Path(DATABASE).touch(0o600, exist_ok=False)  # SQLite would create a file that every user can read.
    database = sqlite3.connect(DATABASE)
    database.execute("CREATE TABLE IF NOT EXISTS rooms (name TEXT PRIMARY KEY, place TEXT, epoch INT, history TEXT)")
    return database


async def from_sidecar(request: Request) -> None:
    """Refuses a hook that a client has sent."""
    if request.headers.get("metasrv-hook") != os.environ["METASRV_HOOK_TOKEN"]:
        raise HTTPException(404)


@app.post("/metasrv/v1/open", dependencies=[Depends(from_sidecar)])
async def load(region: Region) -> None:
    query = "SELECT name, place, history FROM rooms WHERE place >= ? AND place < ?"
    with closing(connect()) as database:
        for name, place, history in database.execute(query, (region.start, region.end or "g")):
            rooms[name] = Room(place, json.loads(history))


@app.post("/metasrv/v1/close", dependencies=[Depends(from_sidecar)])
async def save(region: Region) -> None:
    # A process that was paused saves late, and must not replace what a newer owner has saved.
    upsert = """INSERT INTO rooms VALUES (?, ?, ?, ?) ON CONFLICT (name)
        DO UPDATE SET epoch = excluded.epoch, history = excluded.history WHERE epoch <= excluded.epoch"""
    with closing(connect()) as database, database:
        for name, room in list(rooms.items()):
            if region.start <= room.place < (region.end or "g"):
                database.execute(upsert, (name, room.place, region.epoch, json.dumps(room.history)))
                del rooms[name]


@app.websocket("/rooms/{name}")
async def join(socket: WebSocket, name: str) -> None:
    await socket.accept()
    room = rooms.setdefault(name, Room(socket.headers["metasrv-place"]))
    room.members.add(socket)
    try:
        await socket.send_json({"process": os.getpid(), "history": room.history})
        async for text in socket.iter_text():
            message = text[:MAX_MESSAGE]
            room.history = [*room.history, message][-MAX_HISTORY:]
            for member in list(room.members):
                with suppress(WebSocketDisconnect, RuntimeError):
                    await member.send_json({"message": message})
    finally:
        room.members.discard(socket)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))
