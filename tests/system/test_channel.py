"""The control channel where there are no Unix sockets: only the owner's secret opens it."""

from __future__ import annotations

import socket
import threading

import pytest
import trio

from p2pfleet.adapters.control import server
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.control.socket_path import SOCKET_NAME
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.system import channel, files

REQUEST = b'{"method": "stop"}\n'


@pytest.fixture(autouse=True)
def without_unix_sockets(monkeypatch):
    monkeypatch.setattr(channel, "UNIX_SOCKETS", False)


def beside_a_server(folder, caller):
    """Return what ``caller`` returns for the server's port, and how often the server obeyed."""
    calls = []

    async def stop(_):
        calls.append(1)
        return "stopped"

    async def main():
        async with server.serve_control(folder, {"stop": stop}):
            assert not files.exposure(folder / SOCKET_NAME)
            port = int.from_bytes((folder / SOCKET_NAME).read_bytes()[:2], "big")
            return await trio.to_thread.run_sync(caller, port)

    return trio.run(main), len(calls)


def test_the_owner_is_served_while_strangers_hold_connections(tmp_path):
    def caller(port):
        silent = [socket.create_connection(("127.0.0.1", port)) for _ in range(server.CLIENTS_MAX)]
        answer = ControlClient(tmp_path, 60).call("stop")
        # It did not have to wait for them to be dropped.
        silent[0].setblocking(False)
        with pytest.raises(BlockingIOError):
            silent[0].recv(1)
        for one in silent:
            one.close()
        return answer

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(channel, "GREETING_S", 600)
        assert beside_a_server(tmp_path, caller) == ("stopped", 1)
    assert not (tmp_path / SOCKET_NAME).exists()


@pytest.mark.parametrize("greeting", [b"", bytes(32), b"POST / HTTP/1.1\r\nHost: x\r\n\r\n"])
def test_a_caller_without_the_secret_gets_nothing(tmp_path, greeting):
    def caller(port):
        with socket.create_connection(("127.0.0.1", port), 60) as stranger:
            stranger.sendall(greeting + 3 * REQUEST)
            try:
                return stranger.recv(1000)
            except ConnectionError:
                return b""

    assert beside_a_server(tmp_path, caller) == (b"", 0)


def test_a_program_on_the_port_of_a_crashed_node_gets_no_request(tmp_path):
    heard = []

    def pose():
        connection, _ = impostor.accept()
        with connection:
            connection.sendall(connection.recv(32))
            heard.append(connection.recv(1000))

    with channel.listen(tmp_path / SOCKET_NAME) as listener:
        impostor, thread = listener.socket, threading.Thread(target=pose)
        thread.start()
        with pytest.raises(P2pfleetError, match="No node is running") as refused:
            ControlClient(tmp_path, 60).call("stop")
        thread.join()
    assert (heard, refused.value.code) == ([b""], ExitCode.NO_NODE)
