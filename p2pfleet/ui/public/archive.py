"""Pack this copy of p2pfleet as a source tree, for a page that carries the program.

``archive.txt`` lists the files outside the package, since people keep their own jobs and nodes
beside those. The wheel has them under ``p2pfleet/_data/``.
"""

import functools
import hashlib
import io
import os
import subprocess
import zipfile
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import P2pfleetError, suggest
from p2pfleet.installation.build import PACKAGE, build_of, data_root, package_files

ARCHIVE_FILE: Final = "p2pfleet.zip"
ARCHIVE_MAX_BYTES: Final = 8 * 2**20
MARK: Final = b"Packed by p2pfleet for a project's page."


@dataclass(frozen=True)
class Archive:
    """A zip file, its hash in hexadecimal, and the build id of its content."""

    content: bytes
    sha256: str
    build: str = ""


@functools.cache
def own_archive() -> Archive:
    """Return the archive of the running copy. Raises :class:`P2pfleetError`."""
    return pack(PACKAGE)


def pack(package: Path) -> Archive:
    """Pack a checkout's or an installation's ``package``. The same files give the same bytes.

    Raises:
        P2pfleetError: A file is missing, or the archive is too large.
    """
    root = data_root(package)
    packed = io.BytesIO()
    try:
        listed = (package / "ui" / "public" / "archive.txt").read_text("utf-8").split()
        files = {name: root / name for name in listed}
        files |= {name: package.parent / name for name in _package_files(package)}
        contents = {name: files[name].read_bytes() for name in sorted(files)}
        with zipfile.ZipFile(packed, "w") as archive:
            archive.comment = MARK
            for name, content in contents.items():
                entry = zipfile.ZipInfo(f"p2pfleet/{name}")
                entry.external_attr = 0o100644 << 16
                archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
        if packed.tell() > ARCHIVE_MAX_BYTES:
            raise OSError(f"it exceeds {ARCHIVE_MAX_BYTES // 2**20} MiB")
    except OSError as error:
        raise P2pfleetError(
            f"This copy of p2pfleet cannot be packed for the page: {error}.",
            suggest("Install p2pfleet again, or give '{}' a --source.", "project update"),
        ) from error
    return Archive(
        packed.getvalue(),
        hashlib.sha256(packed.getvalue()).hexdigest(),
        build_of(package, only=contents),
    )


def _package_files(package: Path) -> list[str]:
    known = _known_files(package.parent)
    return [
        name
        for name, path in package_files(package)
        if name in known or not (known or os.path.islink(path))
    ]


def _known_files(root: Path) -> set[str]:
    """Return the files that git tracks or an installer recorded; none if neither can tell."""
    if (root / ".git").exists():
        # A service's user may not own the clone that it runs.
        git = ["git", "-c", f"safe.directory={root.as_posix()}", "ls-files", "-z", "p2pfleet"]
        with suppress(OSError, subprocess.SubprocessError):
            done = subprocess.run(git, cwd=root, capture_output=True, timeout=30, check=True)
            return set(os.fsdecode(done.stdout).split("\0")) - {""}
    installed = metadata.distributions(name="p2pfleet", path=[str(root)])
    return {file.as_posix() for one in installed for file in one.files or ()}
