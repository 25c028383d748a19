"""The ports that tests choose for their servers."""

import socket

import pytest

from tests import ports


def test_a_port_can_be_listened_on_and_is_not_returned_twice(monkeypatch):
    port = ports.free_port()
    socket.create_server(("127.0.0.1", port)).close()
    monkeypatch.setattr(ports, "PORTS", [port])
    with pytest.raises(OSError, match="No port"):
        ports.free_port()


def test_the_port_of_an_outgoing_connection_is_never_returned(monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        _, taken = client.getsockname()
        assert taken not in ports.PORTS
        monkeypatch.setattr(ports, "PORTS", [taken])
        with pytest.raises(OSError, match="No port"):
            ports.free_port()
