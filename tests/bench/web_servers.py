"""Measure what one address can make the server of tabs spend, beside Hypercorn.

    python -m tests.bench.web_servers

Both run on loopback. The Starlette app ends a connection at its first unannounced message, which
is as early as ASGI allows. Its limit on a message is that of a tab's outputs.
"""

import json
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import psutil
import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route, WebSocketRoute

from p2pfleet.adapters.browser.config import MIB, TabsConfig
from p2pfleet.adapters.browser.server import serve_tabs

UPGRADE = (
    b"GET /socket HTTP/1.1\r\nHost: h\r\nOrigin: http://h\r\nConnection: Upgrade\r\n"
    b"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
PING, LARGE = b"\x89\x80\0\0\0\0", b"\x82\xff" + (32 * MIB).to_bytes(8) + bytes(4)


async def ours(listener):
    async def use(_tab):
        await trio.sleep_forever()

    async with serve_tabs(use, listener, TabsConfig(visitors=True)):
        await trio.sleep_forever()


async def hypercorn(listener):
    async def tab(connection):
        await connection.accept()
        await connection.receive()

    missing = Route("/none", lambda _: PlainTextResponse("There is no such page.", 404))
    config = Config()
    config.bind, config.backlog = [f"fd://{listener.detach()}"], 1024
    config.loglevel, config.websocket_max_message_size = "CRITICAL", TabsConfig().message_bytes
    await serve(Starlette(routes=[missing, WebSocketRoute("/socket", tab)]), config)


def measure(server, address):
    def opened(held, request):
        connection = held.enter_context(socket.create_connection(address, 30))
        connection.sendall(request)
        connection.recv(4096)
        return connection

    def seconds():
        return sum(server.cpu_times()[:2])

    with ExitStack() as held:
        opened(held, UPGRADE)
    found, began = {}, seconds()
    for _ in range(1000):
        with ExitStack() as held:
            opened(held, b"GET /none HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
    found["ms_a_request"] = round(seconds() - began, 2)
    with ExitStack() as held, suppress(OSError):
        connection, began = opened(held, UPGRADE), seconds()
        for _ in range(100):
            connection.sendall(PING * 1000)
            answered = 0
            while answered < 2000 and (data := connection.recv(65536)):
                answered += len(data)
    found["seconds_for_100_000_pings"] = round(seconds() - began, 2)
    with ExitStack() as held:
        before = server.memory_info().rss
        for _ in range(20):
            with suppress(OSError):
                opened(held, UPGRADE).sendall(LARGE + bytes(30 * MIB))
        time.sleep(1)
        found["mb_for_20_unfinished_messages"] = (server.memory_info().rss - before) // 10**6
    return found


if __name__ == "__main__" and sys.argv[1:]:
    trio.run(globals()[sys.argv[1]], socket.socket(fileno=int(sys.argv[2])))
elif __name__ == "__main__":
    for name in ("ours", "hypercorn"):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            command = [sys.executable, "-m", __spec__.name, name, str(listener.fileno())]
            with subprocess.Popen(command, pass_fds=[listener.fileno()]) as child:
                try:
                    found = measure(psutil.Process(child.pid), listener.getsockname())
                finally:
                    child.kill()
        print(name, json.dumps(found))
