"""A node that writes down what it hands to the network, before it is encrypted.

``recorded_node.py SELF.json RECORD ARGUMENTS...`` runs ``p2pfleet ARGUMENTS``. ``SELF.json`` says
who this machine is (``hostname``, ``user``, ``home``), and whether the node is ``careless``: then
it tells its host's name and its private addresses, so that whoever reads the record can see that
they are found. The machine's own addresses are added to that file.
"""

from __future__ import annotations

import ctypes
import json
import os
import socket
import sys
import threading
from pathlib import Path
from typing import Any

import msgpack
import psutil

import p2pfleet.adapters.network  # noqa: F401 - without it, libp2p cannot be imported

_CLONE_NEWUTS = 0x04000000


class Record:
    """(way, stream, host at the other end, bytes), one after the other, from any thread."""

    def __init__(self, file: Path) -> None:
        self._file = file.open("ab", buffering=0)
        self._lock = threading.Lock()

    def write(self, way: str, stream: int, host: str, data: bytes) -> None:
        with self._lock:
            self._file.write(msgpack.packb([way, stream, host, bytes(data)]))


def _host(address: Any) -> str:
    return str(address[0]) if address else ""


def record_everything(record: Record) -> None:
    """Take hold of the few places through which everything passes."""
    from libp2p.security.noise.io import BaseNoiseMsgReadWriter

    from p2pfleet.adapters.network.bulk.tls_socket import TlsSocket
    from p2pfleet.adapters.network.fast_streams import FastStream
    from p2pfleet.adapters.network.noise_io import NoiseIO

    write_message, write, send = BaseNoiseMsgReadWriter.write_msg, FastStream.write, TlsSocket.send
    begin, write_noise = NoiseIO.__init__, NoiseIO.write

    async def noted_message(self: Any, msg: bytes, prefix_encoded: bool = False) -> None:
        record.write("noise", id(self), _host(self.get_remote_address()), msg)
        await write_message(self, msg, prefix_encoded)

    def noted_begin(self: Any, secured: Any) -> None:
        self.host = _host(secured.get_remote_address())
        begin(self, secured)

    async def noted_noise(self: Any, data: bytearray) -> None:
        record.write("noise", id(self), self.host, data)
        await write_noise(self, data)

    async def noted_write(self: Any, data: bytes) -> None:
        way = str(self.get_protocol() or "negotiation")
        record.write(way, id(self), _host(self.get_remote_address()), data)
        await write(self, data)

    def noted_send(self: Any, data: bytes) -> None:
        record.write("bulk", id(self), _host(self._plain.getpeername()), data)
        send(self, data)

    BaseNoiseMsgReadWriter.write_msg = noted_message
    NoiseIO.__init__, NoiseIO.write = noted_begin, noted_noise  # type: ignore[method-assign]
    FastStream.write = noted_write  # type: ignore[method-assign]
    TlsSocket.send = noted_send  # type: ignore[method-assign,assignment]

    def heard(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("socket.connect", "socket.sendto", "socket.sendmsg"):
            address = arguments[1]
            if isinstance(address, tuple):
                record.write(event, 0, _host(address), b"")
        elif event == "socket.getaddrinfo" and arguments[0]:
            record.write(event, 0, str(arguments[0]), b"")

    sys.addaudithook(heard)


def become(machine: dict[str, Any]) -> None:
    """Be the machine that is described: only this process, and those that it starts."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWUTS) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    socket.sethostname(machine["hostname"])
    os.environ |= {"HOME": machine["home"], "USER": machine["user"], "LOGNAME": machine["user"]}
    os.chdir(machine["home"])


def be_careless(machine: dict[str, Any]) -> None:
    """Tell what nobody should hear."""
    from p2pfleet.adapters.network.discovery import address_filter
    from p2pfleet.node import app

    app.__version__ = machine["hostname"]
    address_filter.at_home = lambda address: False


def main() -> None:
    description, record, *arguments = sys.argv[1:]
    machine = json.loads(Path(description).read_text())
    become(machine)
    found = [one for device in psutil.net_if_addrs().values() for one in device]
    machine["ip"] = [
        one.address for one in found
        if one.family == socket.AF_INET and not one.address.startswith("127.")
    ]  # fmt: skip
    machine["mac"] = [one.address for one in found if one.family == psutil.AF_LINK]
    Path(description).write_text(json.dumps(machine))
    record_everything(Record(Path(record)))
    if machine["careless"]:
        be_careless(machine)

    from p2pfleet.cli.main import cli

    cli.main(arguments)


if __name__ == "__main__":
    main()
