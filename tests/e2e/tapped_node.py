"""``tapped_node.py RECORD ARGUMENTS...`` runs a node and records its traffic without encryption.

The traffic with its sandboxes counts too.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

import msgpack

from tests.e2e.recorded_node import Record, record_everything


def traffic(record: Path) -> bytes:
    """Return all that a node has sent and received, with each stream in one piece."""
    streams = defaultdict(list)
    with record.open("rb") as file:
        for way, stream, _, data in msgpack.Unpacker(file, max_buffer_size=2**30):
            streams[way, stream].append(data)
    return b"".join(b"".join(parts) for parts in streams.values())


def record_arrivals(record: Record) -> None:
    from p2pfleet.adapters.network.bulk.tls_socket import TlsSocket
    from p2pfleet.adapters.network.noise_io import NoiseIO

    read, read_into = NoiseIO.read, TlsSocket._read_into

    async def noted_read(self):
        data, small = await read(self)
        record.write("noise in", id(self), "", data or b"")
        return data, small

    def noted_read_into(self, view):
        count = read_into(self, view)
        record.write("bulk in", id(self), "", view[:count])
        return count

    NoiseIO.read, TlsSocket._read_into = noted_read, noted_read_into


def record_executions(record: Record) -> None:
    from p2pfleet.sandbox.job import ChildJob

    execute = ChildJob.execute_some

    async def noted(self, inputs):
        done = await execute(self, inputs)
        record.write("sandbox", id(self), "", b"".join([*inputs, *(one.outputs for one in done)]))
        return done

    ChildJob.execute_some = noted


if __name__ == "__main__":
    from p2pfleet.cli.main import cli

    file, *arguments = sys.argv[1:]
    record = Record(Path(file))
    record_everything(record)
    record_arrivals(record)
    record_executions(record)
    cli.main(arguments)
