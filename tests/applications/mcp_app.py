"""An MCP server with sessions. As a program, calls it through a balancer that takes the addresses in turn."""

import asyncio
import itertools
import os
import sys

import httpx2
from mcp import ClientSession
from mcp.client.streamable_http import streamable_http_client
from mcp.server.mcpserver import Context, MCPServer

server = MCPServer("test")
progress_seen = {}


@server.tool()
async def work(user: str, context: Context) -> int:
    """Ends only after the client has confirmed the progress."""
    progress_seen[user] = asyncio.Event()
    await context.report_progress(1, 2)
    await progress_seen[user].wait()
    return os.getpid()


@server.tool()
async def confirm(user: str) -> None:
    progress_seen[user].set()


app = server.streamable_http_app()


class Balancer(httpx2.AsyncHTTPTransport):
    def __init__(self, addrs):
        super().__init__()
        self.ports = itertools.cycle(int(addr.split(":")[1]) for addr in addrs)

    async def handle_async_request(self, request):
        request.url = request.url.copy_with(port=next(self.ports))
        return await super().handle_async_request(request)


async def check(user, addrs):
    http = httpx2.AsyncClient(transport=Balancer(addrs), headers={"Authorization": f"Bearer {user}"}, timeout=30)
    url, progress = f"http://{addrs[0]}/mcp", asyncio.Event()

    async def on_progress(*_):
        progress.set()

    async with streamable_http_client(url, http_client=http) as streams, ClientSession(*streams[:2]) as session:
        await session.initialize()
        call = asyncio.create_task(session.call_tool("work", {"user": user}, progress_callback=on_progress))
        await progress.wait()
        for result in (await session.call_tool("confirm", {"user": user}), await call):
            assert not result.is_error, result


async def main():
    await asyncio.gather(*(check(f"user-{number}", sys.argv[1:]) for number in range(9)))


if __name__ == "__main__":
    asyncio.run(main())
