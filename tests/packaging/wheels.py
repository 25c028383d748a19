"""A folder of the pinned packages, from which the tests of the release install without an index.

It also has those of the releases that the tests install and then upgrade.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.compat.releases import PREVIOUS, RELEASES
from tests.debian import NoProgram
from tests.packaging import old_python

CHECKOUT = Path(__file__).parents[2]
CACHE = CHECKOUT / ".cache" / "wheels"
RELEASE, BUILD, DEV = (
    CHECKOUT / "requirements" / f"{name}.txt" for name in ("release", "build", "dev")
)
UPGRADED = ("0.5.0", "0.6.0")
"""The last releases with another layout of the installation, and with an older Python."""


def folder() -> Path:
    """Return the folder for these pins and this Python."""
    pins = b"".join(path.read_bytes() for path in (RELEASE, BUILD, DEV, Path(__file__)))
    return (
        CACHE
        / hashlib.sha256(pins + (PREVIOUS + sys.version + old_python.PYTHON).encode()).hexdigest()[
            :16
        ]
    )


def _wheel_pins(release: str) -> str:
    """Return a release's pins but for the two source packages; none in a shallow clone."""
    files = (f"{RELEASES[release]}:requirements/{path.name}" for path in (RELEASE, BUILD))
    shown = subprocess.run(
        ["git", "show", *files], cwd=CHECKOUT, capture_output=True, text=True, check=False
    )
    pins = re.findall(r"(?m)^\w.*\n(?: +--hash.*\n)+", shown.stdout)
    return "".join(pin for pin in pins if not pin.startswith(("varint=", "python-baseconv=")))


def fetch() -> None:
    """Download the files that pip would install, unless they are there. Raises NoProgram."""
    if folder().is_dir():
        return
    shutil.rmtree(CACHE, ignore_errors=True)
    partial = CACHE / "partial"
    partial.mkdir(parents=True)
    # A hash in a constraint would make pip demand one for each requirement.
    versions = CACHE / "versions.txt"
    versions.write_text("\n".join(re.findall(r"(?m)^\w[^\\\n]*", DEV.read_text())))
    earlier = [CACHE / f"{release}.txt" for release in UPGRADED if old_python.PYTHON]
    for file in earlier:
        file.write_text(_wheel_pins(file.stem))
    (previous := CACHE / "previous.txt").write_text(_wheel_pins(PREVIOUS))
    exactly = ["--no-deps", "--require-hashes", "--no-build-isolation"]
    for python, *wanted in (
        [sys.executable, *exactly, "-r", RELEASE, "-r", BUILD],
        [sys.executable, *exactly, "-r", previous],
        *([old_python.PYTHON, *exactly, "-r", file] for file in earlier),
        # pip builds the two source packages with setuptools and wheel.
        [sys.executable, "-c", versions, "scikit-learn", "skl2onnx", "wheel"],
    ):
        pip = [sys.executable, "-m", "pip", "--python", python]
        command = [*pip, "download", "--quiet", "--dest", partial, *wanted]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise NoProgram(f"pip download failed:\n{done.stderr[-2000:]}")
    partial.rename(folder())
