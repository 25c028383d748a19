"""Choose the repository or archive from which a project's page offers the program."""

from __future__ import annotations

import functools
import ipaddress
import json
import re
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urlsplit

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.installation.layout import own_installation
from p2pfleet.node.project.description.links import parse_link

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

PAGE_ITSELF: Final = "page"
SOURCE_MAX: Final = 400
_CHECKOUT: Final = Path(__file__).resolve().parents[4]
_FORGES: Final = {
    "github.com": r"(/[^/]+/[^/]+?)(?:\.git)?(?:/(?:tree|commit|releases/tag)/(.+)|/.*)?",
    "codeberg.org": r"(/[^/]+/[^/]+?)(?:\.git)?(?:/src/(?:branch|tag|commit)/(.+)|/.*)?",
    "gitlab.com": r"(/[^/]+/.+?)(?:\.git)?(?:/-/(?:tree|commit|tags)/(.+)|/-/.*)?",
}
"""Hosts that serve a repository as a zip file, with patterns for the repository and revision."""
_PRIVATE_NAME: Final = re.compile(
    r"[^.]*|.*\.(localhost|local|localdomain|internal|intranet|lan|home|corp|arpa|ts\.net)"
)


@dataclass(frozen=True)
class Source:
    """An address without credentials, in characters that no shell interprets inside quotes."""

    url: str
    sha256: str = ""

    def __str__(self) -> str:
        return f"{self.url}#sha256={self.sha256}" if self.sha256 else self.url

    @property
    def is_archive(self) -> bool:
        return self.url.lower().endswith((".zip", ".tar.gz", ".tgz"))

    @property
    def download(self) -> str | None:
        """The address of an archive; ``None`` if only git can fetch the source."""
        if self.is_archive:
            return self.url
        parts = urlsplit(self.url)
        if not (found := re.fullmatch(_FORGES.get(parts.netloc, "(?!)"), parts.path)):
            return None
        middle = "-/archive/{}/p2pfleet" if parts.netloc == "gitlab.com" else "archive/{}"
        return f"https://{parts.netloc}{found[1]}/{middle.format(found[2] or 'HEAD')}.zip"

    @property
    def is_public(self) -> bool:
        """Whether the host can be one that strangers reach. It is not asked."""
        return is_public_name(urlsplit(self.url).hostname or "")


def is_protected(url: str) -> bool:
    """Whether nobody on the network can change what comes from ``url``."""
    return url.startswith("https:") or parse_link(url).is_local


def is_offered(source: Source, page: str) -> bool:
    """Whether the page at ``page`` may show the command that installs from ``source``.

    A hash is only as good as the page that shows it.
    """
    if is_protected(page):
        return bool(source.sha256) or is_protected(source.url)
    return source.url.startswith("https:")


def is_public_name(host: str) -> bool:
    """Whether a host name or IP address can be one that strangers reach."""
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return not _PRIVATE_NAME.fullmatch(host.rstrip("."))


def parse_source(text: str) -> Source:
    """Read a source's address, and drop its user name, password and query.

    Raises:
        P2pfleetError: It is no web address. The message does not repeat it.
    """
    address, _, fragment = text.strip().removeprefix("git+").partition("#")
    ssh = re.fullmatch(r"(?:ssh://)?git@([^/:]+)(?::\d+/|[:/])(.+)", address)
    if ssh and ssh[1] in _FORGES:
        address = f"https://{ssh[1]}/{ssh[2]}"
    address = re.sub(r"(?i)\A(https?://)[^/]*@", r"\1", address).partition("?")[0]
    sha256 = fragment.lower().removeprefix("sha256=")
    with suppress(P2pfleetError):
        page = parse_link(address).page
        path = urlsplit(page).path
        source = Source(page.removesuffix(path) + quote(path, safe="/%+@=,:"), sha256)
        pinned = source.is_archive and re.fullmatch("[0-9a-f]{64}", sha256)
        # A password with a slash in it would pass for a host and a path.
        plain = "://" in address and "@" not in path and not path.endswith(".whl")
        if plain and (pinned or not fragment) and len(source.url) <= SOURCE_MAX:
            return source
    raise usage_error(
        "--source is not the web address of p2pfleet's source code.",
        f"Give the https:// address ({SOURCE_MAX} characters at most) of a git repository, or of "
        f"a .zip or .tar.gz file, which may end in #sha256=HASH. With '{PAGE_ITSELF}', the "
        "project's page carries the program.",
    )


def named_source(folder: Path) -> JsonFile[str]:
    """Return the file with the owner's ``--source``."""
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(folder / "source.json", "", "Delete it, and give --source again.")


def source_of(folder: Path) -> Source | None:
    """Return the source for the page of ``folder``; ``None`` if the page carries the program.

    Raises:
        P2pfleetError: The owner's choice cannot be read.
    """
    named = named_source(folder).load()
    if named == PAGE_ITSELF:
        return None
    return parse_source(named) if named else own_origin()


@functools.cache
def own_origin() -> Source | None:
    """Return where this copy of p2pfleet came from, if strangers can safely get it there."""
    with suppress(P2pfleetError, OSError, ValueError, ImportError, subprocess.SubprocessError):
        text = _git_origin(_CHECKOUT) or _recorded_origin()
        source = parse_source(text)
        signed = source.is_archive and "?" in text  # it would not work without its query
        if source.is_public and not signed and (source.url.startswith("https:") or source.sha256):
            return source
    return None


def _git_origin(clone: Path) -> str:
    if not (clone / ".git").exists():
        return ""
    command = ["git", "-C", str(clone), "config", "--get", "remote.origin.url"]
    return subprocess.run(command, capture_output=True, timeout=10, check=False).stdout.decode()


def _recorded_origin() -> str:
    """Return the address that ``install.py`` recorded, or pip or uv (PEP 610)."""
    from urllib.request import url2pathname

    with suppress(FileNotFoundError):
        ours = own_installation()
        return (ours.origin if ours else Path(sys.prefix, "origin.txt")).read_text("utf-8")
    record = json.loads(metadata.distribution("p2pfleet").read_text("direct_url.json") or "{}")
    url: str = "" if record.get("subdirectory") else record.get("url", "")
    if "dir_info" in record:
        return _git_origin(Path(url2pathname(urlsplit(url).path)))
    sha256 = record.get("archive_info", {}).get("hashes", {}).get("sha256")
    return f"{url}#sha256={sha256}" if sha256 else url
