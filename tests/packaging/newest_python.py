"""conda-forge's build of the newest supported Python, and the pinned packages for it.

That build is made for old systems, and lacks parts of ``os``, ``signal`` and ``fcntl``.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
from pathlib import Path

from tests.debian import NoProgram
from tests.packaging.wheels import BUILD, CHECKOUT, RELEASE

CACHE = CHECKOUT / ".cache" / "python3.14"
PYTHON = CACHE / "bin" / "python3.14"


def wheels() -> Path:
    return CACHE / hashlib.sha256(RELEASE.read_bytes() + BUILD.read_bytes()).hexdigest()[:16]


def fetch() -> None:
    """Download both, unless they are there. Raises NoProgram."""
    if wheels().is_dir():
        return
    if not shutil.which("micromamba"):
        raise NoProgram("no micromamba, which downloads Python 3.14")
    shutil.rmtree(CACHE, ignore_errors=True)
    create = "micromamba create -q -y --override-channels -c conda-forge python=3.14.*=*_cp314 pip"
    download = [PYTHON, "-m", "pip", "download", "--quiet", "--no-deps", "--require-hashes"]
    for command in (
        [*create.split(), "-p", CACHE],
        [*download, "--dest", CACHE / "partial", "-r", RELEASE, "-r", BUILD],
    ):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise NoProgram(f"{command[0]} failed:\n{done.stderr[-2000:]}")
    (CACHE / "partial").rename(wheels())
