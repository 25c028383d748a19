"""The ports that tests choose for their servers."""

import socket
import sys

import pytest

from tests import ports


def test_a_port_can_be_listened_on_and_is_not_returned_twice(monkeypatch):
    port = ports.free_port()
    socket.create_server(("127.0.0.1", port)).close()
    monkeypatch.setattr(ports, "PORTS", [port])
    with pytest.raises(OSError, match="No port"):
        ports.free_port()


def test_the_ports_of_a_connection_are_never_returned(monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        _, taken = client.getsockname()
        assert taken not in ports.PORTS
        busy = [server.getsockname()[1]]
        if sys.platform == "linux":  # Wine lets a server listen on an outgoing connection's port
            busy.append(taken)
        monkeypatch.setattr(ports, "PORTS", busy)
        with pytest.raises(OSError, match="No port"):
            ports.free_port()
