"""Read a table in a subprocess.

A corrupt file can crash pyarrow or exhaust memory, which must not take down a node with other jobs.
The child writes length-prefixed MessagePack; the pipe keeps it at most one block ahead.
"""

import os
import struct
import subprocess
import sys
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfleet import extras
from p2pfleet.core.errors import ExitCode, P2pfleetError, for_caller
from p2pfleet.system.processes import DETACHED, limit_self
from p2pfleet.tables.inputs.formats.messages import Block, Refusal, Request
from p2pfleet.tables.inputs.row_index import printable

MEMORY_BYTES = 4 * 2**30

_LENGTH = struct.Struct("<Q")
_PROGRAM = "from p2pfleet.tables.inputs.formats.process import serve; serve()"
# Each thread of a pool reserves address space, and reading needs none of them.
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def blocks_from_process(path: Path, request: Request) -> Generator[Block]:
    """Yield the blocks of a table. Closing the generator ends the process.

    Raises:
        P2pfleetError: The table is refused, or the process ended early.
    """
    extras.require("pyarrow", f"reading {path}")
    command = [sys.executable, "-P", "-c", _PROGRAM, os.fspath(path), str(MEMORY_BYTES)]
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=os.environ | _ONE_THREAD,
        **DETACHED,
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            with suppress(OSError), child.stdin:
                child.stdin.write(msgspec.json.encode(request))
            while len(prefix := child.stdout.read(_LENGTH.size)) == _LENGTH.size:
                (length,) = _LENGTH.unpack(prefix)
                if len(data := child.stdout.read(length)) < length:
                    break
                message: Block | Refusal = msgspec.msgpack.decode(data, type=Block | Refusal)
                if isinstance(message, Refusal):
                    raise P2pfleetError(message.message, message.advice, message.code)
                yield message
                if not message.count:
                    return
        finally:
            child.kill()
    raise P2pfleetError(
        f"{path} is damaged, or a row needs too much memory: the reader process ended.",
        "Write it again, or use a .npz file.",
    )


def serve() -> None:
    """Run the child: read the request from standard input and write the blocks."""
    path, memory_bytes = Path(sys.argv[1]), int(sys.argv[2])
    limit_self(memory_bytes)
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
    try:
        from p2pfleet.tables.inputs.formats.blocks import read_blocks

        with for_caller(keywords=request.keywords):
            for block in read_blocks(path, request):
                notes, warnings = (
                    list(map(printable, one)) for one in (block.notes, block.warnings)
                )
                _send(msgspec.structs.replace(block, notes=notes, warnings=warnings))
    except P2pfleetError as error:
        _send(Refusal(printable(error.message), printable(error.advice), error.code))
    except ImportError as error:
        message = f"reading {path} needs pyarrow, which cannot be imported: {error}."
        _send(Refusal(printable(message), "Install it again: pip install pyarrow", ExitCode.USAGE))


def _send(message: Block | Refusal) -> None:
    data = msgspec.msgpack.encode(message)
    sys.stdout.buffer.write(_LENGTH.pack(len(data)))
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
