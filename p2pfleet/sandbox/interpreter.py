"""The command, environment and error output of the interpreter that runs ``inside``."""

import errno
import importlib.util
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet.sandbox.inside import boot
from p2pfleet.system.processes import BARE_PYTHON, needed_environment

_SETTINGS: Final = {
    # glibc aborts if a thread cannot register for rseq, and the filter may come before it does.
    "GLIBC_TUNABLES": "glibc.pthread.rseq=0",
    "LC_ALL": "C.UTF-8",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    # Recent onnxruntime wheels start threads and send telemetry unless told not to.
    "ORT_DISABLE_TELEMETRY": "1",
}
INSTALL_ADVICE = (
    "Check that numpy, msgpack and onnxruntime are installed in p2pfleet's environment."
)

_LIBRARIES = ("numpy", "msgpack", "onnxruntime")


def environment() -> dict[str, str]:
    """Return all that it is given of an environment. It loads its libraries before any model."""
    return needed_environment() | _SETTINGS


def command(module: str, *arguments: str, python: Path | None = None) -> list[str]:
    """Return the command that runs a module of ``inside``. Raises OSError.

    Another ``python`` finds its own libraries first, and then ours.
    """
    folders: list[str] = []
    for name in _LIBRARIES:
        spec = importlib.util.find_spec(name)
        if spec is None or spec.origin is None:
            raise OSError(errno.ENOENT, f"{name} is not installed")
        folder = str(Path(spec.origin).parent.parent)
        if folder not in folders:
            folders.append(folder)
    interpreter = [BARE_PYTHON, "-I", "-S"] if python is None else [str(python)]
    return [*interpreter, "-B", boot.__file__, ",".join((module, *arguments)), *folders]


def last_words(log: int) -> str:
    """Return the last line in the file ``log``, which is a process's standard error."""
    said = ""
    with suppress(OSError):
        os.lseek(log, max(0, os.fstat(log).st_size - 2000), os.SEEK_SET)
        said = os.read(log, 2000).decode(errors="replace").strip().rpartition("\n")[2]
    return said.strip()[:300] or "it ended with no output"
