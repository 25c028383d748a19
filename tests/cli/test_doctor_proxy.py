"""Test the findings that ``doctor`` draws from a proxy's answers, on loopback only."""

from __future__ import annotations

import os
from functools import partial

import pytest
import trio

from p2pfleet.doctor import network, proxy
from p2pfleet.doctor.finding import Finding

GREETING = b"\x13/multistream/1.0.0\n"
TARGET = "node.invalid", 4741


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [one for one in os.environ if one.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def ask(
    monkeypatch: pytest.MonkeyPatch, reply: bytes | None, url: str = "http://me:secret@{}"
) -> tuple[Finding | None, bytes]:
    """Return the finding, and what a proxy with this reply heard (``None``: it is off)."""
    heard = bytearray()

    async def serve(stream: trio.SocketStream) -> None:
        heard.extend(await stream.receive_some())
        await stream.send_all(reply or b"")
        await stream.receive_some()

    async def main() -> Finding | None:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        monkeypatch.setenv(
            "HTTPS_PROXY", url.format(f"127.0.0.1:{listener.socket.getsockname()[1]}")
        )
        async with trio.open_nursery() as nursery:
            if reply is None:
                await listener.aclose()
            else:
                nursery.start_soon(trio.serve_listeners, serve, [listener])
            found = await proxy.check_proxy([TARGET], partial(network._is_node, False))
            nursery.cancel_scope.cancel()
        return found

    return trio.run(main), bytes(heard)


@pytest.mark.parametrize(
    ("reply", "level", "words"),
    [
        (b"HTTP/1.0 200 OK\r\nVia: x\r\n\r\n" + GREETING, "problem", "network allows only a proxy"),
        (b"HTTP/1.1 200 OK\r\n\r\n<html>Please log in first.", "warning", "cannot reach"),
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", "warning", "probably allows only a proxy"),
        (b"HTTP/1.1 407 Who\r\n\r\n", "warning", "HTTP 407"),
        (b"HTTP/1.1 503 Unavailable\r\n\r\n", "warning", "may be down"),
        (None, "warning", "does not answer either"),
    ],
)
def test_the_finding_says_no_more_than_the_proxys_answer_shows(
    monkeypatch: pytest.MonkeyPatch, reply: bytes | None, level: str, words: str
) -> None:
    found, heard = ask(monkeypatch, reply)
    assert found is not None
    assert (found.level, words in found.seen, "secret" in found.seen) == (level, True, False)
    request = b"CONNECT node.invalid:4741 HTTP/1.1\r\nHost: node.invalid:4741\r\n\r\n"
    assert heard == (request if reply else b"")


def test_other_kinds_of_proxy_get_no_request(monkeypatch: pytest.MonkeyPatch) -> None:
    found, heard = ask(monkeypatch, b"", "socks5h://{}")
    assert found is not None
    assert ("probably" in found.seen, heard) == (True, b"")


def test_without_a_usable_proxy_nothing_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    for url in ("", "http://[{}", "http://{}x"):
        assert ask(monkeypatch, b"", url) == (None, b"")
    monkeypatch.setenv("no_proxy", ".invalid")
    assert ask(monkeypatch, b"") == (None, b"")
