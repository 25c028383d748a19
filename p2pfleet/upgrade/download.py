"""Fetch the source tree of an upgrade, and identify it without running any of it."""

import hashlib
import io
import os
import re
import subprocess
import tarfile
import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.installation.build import (
    package_files,
    version_of,
)
from p2pfleet.installation.installer import origin_of_copy
from p2pfleet.node.project.description.source import Source, is_protected, parse_source
from p2pfleet.system import files
from p2pfleet.system.internet.web import DownloadFailed, download
from p2pfleet.ui.public.archive import ARCHIVE_FILE

ARCHIVE_MAX_BYTES: Final = 200 * 2**20
UNPACKED_MAX_BYTES: Final = 500 * 2**20
_GIT_S: Final = 600
_KINDS: Final = (
    "With --source, name a project's page that carries the program, a git repository, a .zip or "
    ".tar.gz file, or a clone's folder."
)


@dataclass(frozen=True)
class Offer:
    """A private copy of a source tree."""

    source: str
    tree: Path
    digest: str


def fetch(source: str, scratch: Path, *, named: bool, checked: bool = False) -> Offer:
    """Put the tree at ``source`` into the empty folder ``scratch``.

    Args:
        source: An address or a path.
        scratch: A folder that only this user can write to.
        named: The user has just given the source, which otherwise is the recorded one.
        checked: The caller compares the digest with one that the user has given.

    Raises:
        P2pfleetError: It cannot be fetched safely, or is not p2pfleet.
    """
    if re.match(r"(?i)(git\+)?https?://", source):
        # A recorded hash is that of the installed version, and a project's link ends in its key.
        pinned = named and "#sha256=" in source.lower()
        try:
            address = parse_source(source if pinned else source.partition("#")[0])
        except P2pfleetError:
            advice = f"{_KINDS} A file's address may end in #sha256=HASH."
            raise usage_error("The source is not a usable web address.", advice) from None
        if not (checked or address.sha256 or is_protected(address.url)):
            raise usage_error(
                f"{address} uses plain http, so anybody on the network could replace the program.",
                "Ask the project's owner for the upgrade command, with its hash, that 'p2pfleet "
                "project install-command' prints. Or name an https address with --source.",
            )
        return _from_web(address, scratch)
    if re.match(r"(ssh|file)://|\w[\w.-]*@\w[\w.-]*:", source):
        return _cloned(origin_of_copy(source), scratch)
    path = Path(os.path.abspath(os.path.expanduser(source)))
    if not (path.is_dir() or path.is_file()):
        which = "The source" if named else "This installation's source"
        advice = f"{_KINDS} A web address begins with https://."
        raise usage_error(f"{which}, {path}, does not exist.", advice)
    # Anybody can put something at a path in /tmp from which p2pfleet was once installed.
    foreign = None if named else files.foreign_owner(path)
    if foreign and str(foreign[1]) not in ("0", os.environ.get("SUDO_UID")):
        raise usage_error(
            f"This installation's source, {path}, belongs to another user.",
            "If you trust it, name it with --source.",
        )
    if path.is_dir():
        return _copied(path, scratch)
    with path.open("rb") as file:
        return _unpacked(str(path), file.read(ARCHIVE_MAX_BYTES + 1), scratch)


def _from_web(source: Source, scratch: Path) -> Offer:
    url = source.download or f"{source.url}/{ARCHIVE_FILE}"
    status, content = _get(url)
    if not source.is_archive and status < 500 and not content.startswith(b"PK"):
        return _cloned(source.url, scratch)  # git may have credentials for it
    if status != 200:
        advice = "Try again later." if status >= 500 or status == 429 else _KINDS
        raise P2pfleetError(f"{url} answers with status {status}.", advice)
    if source.sha256 not in ("", hashlib.sha256(content).hexdigest()):
        raise P2pfleetError(f"{url} has another hash than the one given.", "Check both.")
    return _unpacked(source.url if source.download else url, content, scratch)


def _get(url: str) -> tuple[int, bytes]:
    content = bytearray()
    try:
        for part in download(url, 60):
            content += part
            _check_size(url, len(content), ARCHIVE_MAX_BYTES)
    except DownloadFailed as error:
        if error.status:
            return error.status, b""
        raise P2pfleetError(
            f"{url[:200]} cannot be downloaded: {error}.",
            "Check the connection and try again. If the source has moved, name it with --source.",
        ) from error
    return 200, bytes(content)


def _check_size(source: str, size: int, limit: int) -> None:
    if size > limit:
        raise usage_error(f"{source} exceeds {limit // 2**20} MiB, so it is not p2pfleet.", _KINDS)


def _unpacked(source: str, content: bytes, scratch: Path) -> Offer:
    _check_size(source, len(content), ARCHIVE_MAX_BYTES)
    try:
        if content.startswith(b"PK"):
            with zipfile.ZipFile(io.BytesIO(content)) as zipped:
                _check_size(
                    source, sum(one.file_size for one in zipped.filelist), UNPACKED_MAX_BYTES
                )
                zipped.extractall(scratch)  # noqa: S202  (it makes no links, and stays inside)
        else:
            _untar(source, content, scratch)
    except (zipfile.BadZipFile, tarfile.TarError, zlib.error, EOFError, RuntimeError) as error:
        raise usage_error(f"{source} is not a complete .zip or .tar.gz file.", _KINDS) from error
    found = sorted(scratch.glob("*/install.py"))
    tree = found[0].parent if found and not (scratch / "install.py").exists() else scratch
    _check_tree(source, tree)
    return Offer(source, tree, hashlib.sha256(content).hexdigest())


def _untar(source: str, content: bytes, scratch: Path) -> None:
    """Extract only plain files. Debian 12's Python has no extraction filters."""
    total = 0
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        for entry in archive:
            _check_size(source, total := total + entry.size + 512, UNPACKED_MAX_BYTES)
            target = Path(os.path.abspath(scratch / entry.name))
            plain = entry.isfile() and scratch in target.parents
            if plain and (file := archive.extractfile(entry)):
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(file.read())


def _cloned(source: str, scratch: Path) -> Offer:
    strict = ["-c", "protocol.http.allow=never"] if source.startswith("https:") else []  # redirects
    command = [
        "git",
        *strict,
        "clone",
        "--quiet",
        "--depth=1",
        "--",
        source,
        str(scratch / "clone"),
    ]
    try:
        subprocess.run(command, capture_output=True, timeout=_GIT_S, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        said = (getattr(error, "stderr", None) or b"").decode(errors="replace") or str(error)
        why = " ".join(said.split()).rstrip(".")[:300]
        raise P2pfleetError(
            f"{source} offers no archive, and git cannot clone it: {why}.", _KINDS
        ) from error
    _check_tree(source, scratch / "clone")
    copy = _copied(scratch / "clone", scratch / "tree")
    return Offer(source, copy.tree, copy.digest)


def _copied(clone: Path, scratch: Path) -> Offer:
    """Copy what a page's archive would contain, and nothing else that lies in the clone."""
    _check_tree(str(clone), clone)
    digest = hashlib.sha256()
    try:
        listed = (clone / "p2pfleet/ui/public/archive.txt").read_text("utf-8", "replace").split()
        for name in sorted({*listed, *dict(package_files(clone / "p2pfleet"))}):
            if scratch in (target := Path(os.path.abspath(scratch / name))).parents:
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(content := (clone / name).read_bytes())
                digest.update(b"%s %d %s" % (os.fsencode(name), len(content), content))
    except FileNotFoundError as error:
        advice = "Use a complete and recent clone."
        raise usage_error(f"{error.filename} is missing.", advice) from error
    return Offer(str(clone), scratch, digest.hexdigest())


def _check_tree(source: str, tree: Path) -> None:
    if not ((tree / "install.py").is_file() and version_of(tree / "p2pfleet")):
        raise usage_error(f"{source} does not contain p2pfleet.", _KINDS)
