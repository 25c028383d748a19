"""Record what the commands do that set up a first network."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from p2pfleet.adapters.network.nat import upnp
from tests.cli.conftest import Invoke

Run = Callable[..., Any]
DEVICES = {
    "lo": [SimpleNamespace(family=socket.AF_INET, address="127.0.0.1")],
    "eth0": [
        SimpleNamespace(family=socket.AF_INET, address="192.168.1.7"),
        SimpleNamespace(family=socket.AF_INET6, address="2001:db8::7"),
        SimpleNamespace(family=socket.AF_INET6, address="fe80::7%eth0"),
    ],
}


@pytest.fixture(autouse=True)
def searches(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """A machine on a LAN without UPnP; lists its searches for a router, and sends none."""
    found: list[str] = []

    def search(owner: str) -> None:
        found.append(owner)
        raise upnp.NoMapping("no router offers UPnP")

    monkeypatch.setattr(upnp, "Router", search)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: DEVICES)
    return found


@pytest.fixture
def done(invoke: Invoke) -> Run:
    def call(*arguments: Any) -> Any:
        result = invoke("network", *arguments, "--json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    return call
