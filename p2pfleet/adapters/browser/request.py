"""Read one HTTP request, and say who sent it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import h11
import trio

HEAD_MAX_BYTES: Final = 16 * 1024
_BROWSERS: Final = {
    "Tesla": "Tesla", "Firefox/": "Firefox", "FxiOS/": "Firefox", "Edg": "Edge",
    "HeadlessChrome/": "Headless Chrome", "Chrome/": "Chrome", "CriOS/": "Chrome",
    "Safari/": "Safari",
}  # fmt: skip
_SYSTEMS: Final = {
    "Android": "Android", "iPhone": "iPhone", "iPad": "iPad", "Windows": "Windows",
    "CrOS": "ChromeOS", "Macintosh": "macOS", "Linux": "Linux",
}  # fmt: skip


@dataclass(frozen=True)
class Request:
    """A request's head, and the bytes that followed it."""

    method: bytes
    target: bytes
    headers: list[tuple[bytes, bytes]]
    early: bytes

    @property
    def path(self) -> str:
        return self.target.partition(b"?")[0].decode("latin-1").removeprefix("/")

    def header(self, name: bytes) -> str:
        return b",".join(value for key, value in self.headers if key == name).decode("latin-1")

    def same_origin(self, tls: bool, also: str) -> bool:
        """Whether a page of this server sent it, or one of the origin ``also``.

        Without TLS here, a proxy in front may have it.
        """
        origin, host = self.header(b"origin").lower(), self.header(b"host").lower()
        own = [f"https://{host}"] if tls else [f"https://{host}", f"http://{host}"]
        return bool(origin) and origin in (*own, also.lower())

    def browser(self) -> str:
        """Name the browser in words of our own, since its header is a stranger's text."""
        agent = self.header(b"user-agent")
        name = next((name for mark, name in _BROWSERS.items() if mark in agent), "A browser")
        system = next((name for mark, name in _SYSTEMS.items() if mark in agent), "")
        return f"{name} on {system}" if system else name


async def read_request(stream: trio.abc.Stream) -> Request | None:
    """Return the request; ``None`` if it is malformed or too long."""
    http = h11.Connection(h11.SERVER)
    left = HEAD_MAX_BYTES
    while left > 0 and (data := await stream.receive_some(left)):
        left -= len(data)
        http.receive_data(bytes(data))
        try:
            event = http.next_event()
        except h11.RemoteProtocolError:
            break
        if isinstance(event, h11.Request):
            return Request(event.method, event.target, list(event.headers), http.trailing_data[0])
    return None
