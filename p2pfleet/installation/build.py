"""Identify a copy of p2pfleet by its version and by a hash of its code and pinned dependencies."""

from __future__ import annotations

import functools
import hashlib
import os
import re
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from p2pfleet import __version__

PACKAGE = Path(__file__).resolve().parents[1]
RECORDED = "_data/build-id.txt"
"""The installer writes it into the package, so that a command need not read every file."""
_SUFFIXES = (".py", ".pyi", ".typed", ".js", ".ts", ".css", ".html", ".svg", ".txt", ".opus")


@functools.lru_cache(maxsize=1)
def build_id() -> str:
    """Return this copy's build id. A node asks at its start, before its files can change."""
    with suppress(OSError):
        return (PACKAGE / RECORDED).read_text("ascii")
    return build_of(PACKAGE)


def build_of(package: Path, only: Container[str] | None = None) -> str:
    """Return 12 hexadecimal digits, which are the same for a clone and for its installation."""
    files = {name: path for name, path in package_files(package) if only is None or name in only}
    files["pins"] = str(data_root(package) / "requirements" / "release.txt")
    digest = hashlib.sha256()
    for name in sorted(files):
        with suppress(FileNotFoundError), open(files[name], "rb", buffering=0) as file:
            content = file.read()
            digest.update(b"%s %d %s" % (os.fsencode(name), len(content), content))
    return digest.hexdigest()[:12]


def package_files(package: Path) -> Iterator[tuple[str, str]]:
    """Yield the relative name, with forward slashes, and the path of each source file."""
    for folder, inner, names in os.walk(package):
        inner[:] = [name for name in inner if not name.startswith((".", "_"))]
        relative = Path(folder).relative_to(package.parent).as_posix()
        for name in names:
            if name.endswith(_SUFFIXES) and not name.startswith("."):
                yield f"{relative}/{name}", os.path.join(folder, name)


def data_root(package: Path) -> Path:
    """Return the folder with ``install.py`` and ``requirements``. A wheel has it in the package."""
    return package / "_data" if (package / "_data").is_dir() else package.parent


def described(other: Mapping[str, object] | None = None) -> str:
    """Return ``VERSION (build ID)`` of this copy, or from a reply such as ``ping``."""
    if other is None:
        other = {"version": __version__, "build": build_id()}
    version = other.get("version", "an unknown version")
    return f"{version} (build {other['build']})" if other.get("build") else str(version)


def version_of(package: Path) -> str:
    """Return the version of another copy without running it, or "" if it names none."""
    with suppress(OSError):
        text = (package / "__init__.py").read_text("utf-8", "replace")
        if found := re.search(r'(?m)^__version__ = "([0-9][0-9a-z.+]{0,40})"', text):
            return found[1]
    return ""


def identify(package: Path) -> dict[str, str]:
    """Return the ``version`` and the ``build`` of another copy, without running it."""
    return {"version": version_of(package), "build": build_of(package)}


def change_between(installed: Mapping[str, str], offered: Mapping[str, str]) -> str:
    """Return whether ``offered`` is "newer", "older", the "same", or an "other build"."""
    old, new = _rank(installed["version"]), _rank(offered["version"])
    if old == new:
        return "same" if installed == offered else "other build"
    return "newer" if new > old else "older"


def _rank(version: str) -> tuple[int, ...]:
    found = re.match(r"(\d+)\.(\d+)\.(\d+)(?:(\.dev|a|b|rc|\.post)(\d+))?", version)
    if found is None:
        return ()
    stage = (".dev", "a", "b", "rc", None, ".post").index(found[4])
    return (*map(int, found.group(1, 2, 3)), stage, int(found[5] or 0))
