"""Limits and a misbehaving child for the back end without a sandbox."""

from __future__ import annotations

from p2pfleet.core.model.job import Limits

MB = 2**20
LIMITS = Limits(memory_bytes=256 * MB, cpu_ms=10_000, output_bytes=8 * MB)
LIAR = """
import os, sys
sys.path += sys.argv[2:]
import msgpack
pack = msgpack.packb
def read(n):
    return sys.stdin.buffer.read(n)
def take():
    size = msgpack.unpackb(read(int.from_bytes(read(4), "big")))[1]
    read(size if isinstance(size, int) else 0)
def say(data, length=None):
    os.write(1, (len(data) if length is None else length).to_bytes(4, "big") + data)
def ok():
    take(); say(pack(["ready", 0, [], []]))
"""
