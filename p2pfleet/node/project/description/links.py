"""Read a project's link as people paste it, and fetch the project that it names."""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import quote, urlsplit

from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.wire.messages import PAGE, PAGE_MAX
from p2pfleet.node.project.description.document import (
    FINGERPRINT_DIGITS,
    KEYS_FILE,
    PROJECT_FILE,
    Project,
    parse_project,
)

LINK_MAX = 2000

_INVISIBLE = re.compile("[\u00ad\u200b-\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
_WRAPPING = "<>()\"'`\u201c\u201d\u2018\u2019\u201e\u00ab\u00bb"
_FILE_AT_END = re.compile(rf"/({re.escape(PROJECT_FILE)}|{re.escape(KEYS_FILE)}|index\.html)\Z")
_ANCHOR = re.compile(r"(?=.*[g-z])[a-z-]{1,20}")
"""A section of the page: a short word. No part of a fingerprint is one."""


@dataclass(frozen=True)
class Link:
    """A project's ``page``, without a slash at its end, and a ``fingerprint`` or ``""``.

    ``guessed`` says that the link had no scheme.
    """

    page: str
    fingerprint: str
    guessed: bool = field(default=False, compare=False)

    @property
    def place(self) -> str:
        """What a key is pinned for: the page by http and https, and its page for tabs."""
        return self.page.partition("://")[2].removesuffix("/tab")

    @property
    def is_local(self) -> bool:
        """Whether the page is on this machine."""
        from p2pfleet.system.internet.web import is_local

        return is_local(urlsplit(self.page))


def parse_link(text: str) -> Link:
    """Read a link, without the quotes and punctuation of the message that it was copied from.

    A link without a scheme means https. The anchor of a section counts as no fingerprint.

    Raises:
        P2pfleetError: It is no web address, or its fingerprint is incomplete.
    """
    bare = _INVISIBLE.sub("", text[: LINK_MAX + 1]).strip()
    if markdown := re.fullmatch(r"\[[^]]*\]\((.*)\)\.?", bare):
        bare = markdown[1]
    bare = bare.lstrip(_WRAPPING).rstrip(_WRAPPING + ".,;!").strip()
    escaped = r"\\#" if "#" in bare else "%23"
    address, _, fingerprint = re.sub(escaped, "#", bare, count=1).partition("#")
    address, fingerprint = address.partition("?")[0], fingerprint.partition(":~:")[0]
    fingerprint = "" if _ANCHOR.fullmatch(fingerprint) else fingerprint
    guessed = "://" not in address
    try:
        parts = urlsplit(f"https://{address}" if guessed else address)
        host = (parts.hostname or "").encode("idna").decode("ascii")
        port = parts.port
    except ValueError:
        parts, host, port = urlsplit(""), "", None
    usable = re.fullmatch(r"[a-z0-9.:-]+", host) and port != 0 and "@" not in parts.netloc
    spaced = any(char.isspace() or not char.isprintable() for char in address)
    if parts.scheme not in ("http", "https") or not usable or spaced or len(text) > LINK_MAX:
        raise usage_error(
            f"{text[:120]!r} is not a link.",
            "Give the address of a project's page, such as https://papers.example.org",
        )
    host = f"[{host}]" if ":" in host else host
    if port not in (None, 443 if parts.scheme == "https" else 80):
        host += f":{port}"
    path = _FILE_AT_END.sub("", parts.path).rstrip("/")
    return Link(f"{parts.scheme}://{host}{path}", parse_fingerprint(fingerprint), guessed)


def parse_page(text: str) -> str:
    """Read a page's address as a description can hold it. Raises :class:`P2pfleetError`."""
    page = parse_link(text).page
    path = urlsplit(page).path
    page = page.removesuffix(path) + quote(path, safe="/%+@=,:")
    if len(page) > PAGE_MAX or not re.match(PAGE, page) or "?" in text:
        raise usage_error(
            f"{text[:120]!r} cannot be a project's page.",
            f"Use up to {PAGE_MAX} characters and no query, as in https://example.org/papers",
        )
    return page


def parse_fingerprint(text: str) -> str:
    """Check the part of a link after ``#``, which may be empty. Raises :class:`P2pfleetError`."""
    digits = "".join(text.split()).lower()
    if digits and not re.fullmatch(rf"[0-9a-f]{{{FINGERPRINT_DIGITS},64}}", digits):
        raise usage_error(
            f"{text[:80]!r}, after the '#', is not a fingerprint of {FINGERPRINT_DIGITS} "
            "hexadecimal digits.",
            "Copy the whole link again from the project's page or from its message.",
        )
    return digits


def fetch_project(link: Link) -> tuple[Project, bool]:
    """Download and verify ``project.json``, and apply ``keys.json`` if the page has one.

    Returns:
        The project, and whether its network came by https or from this machine.

    Raises:
        P2pfleetError: The page cannot be reached, or does not answer with such a file.
        Malformed: The file is no valid project.
    """
    import trio

    from p2pfleet.node.project.description.page_fetch import fetch_keys

    page, (document, protected) = _find_document(link)
    project = parse_project(document)
    later = trio.run(fetch_keys, page)
    return project if later is None else project.updated(later), protected


def _find_document(link: Link) -> tuple[str, tuple[bytes, bool]]:
    """Try the pages that an address in a browser's bar can mean. The first one's error counts."""
    pages = [link.page]
    if urlsplit(link.page).path.endswith("/tab"):
        pages.append(link.page.removesuffix("/tab"))
    if link.guessed and urlsplit(link.page).port:  # a node's own page; browsers hide "http://"
        pages += [page.replace("https", "http", 1) for page in pages]
    try:
        return link.page, _fetch_document(link.page)
    except P2pfleetError:
        for page in pages[1:]:
            with suppress(P2pfleetError):
                return page, _fetch_document(page)
        raise


def _fetch_document(page: str) -> tuple[bytes, bool]:
    import httpx
    import trio

    from p2pfleet.node.project.description.page_fetch import FETCH_S, fetch
    from p2pfleet.system import local_network
    from p2pfleet.system.internet.tls import distrust

    url = f"{page}/{PROJECT_FILE}"
    later = "Check the link, or try again later."
    try:
        return trio.run(fetch, url)
    except Malformed as error:
        raise P2pfleetError(f"{url} is refused: {error}.", "Tell the project's owner.") from error
    except (trio.TooSlowError, httpx.TimeoutException) as error:
        raise P2pfleetError(f"{url} did not arrive within {FETCH_S:g} s.", later) from error
    except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError, ImportError) as error:
        cause: BaseException = error
        while (deeper := cause.__cause__ or cause.__context__) is not None:
            cause = deeper.exceptions[0] if isinstance(deeper, BaseExceptionGroup) else deeper
        why = (str(cause) or str(error) or type(error).__name__)[:200].rstrip(".")
        if refused := distrust(error, "the project's owner"):
            why, later = refused
        elif local_network.may_be_denied(error, urlsplit(url).hostname or ""):
            later = f"{local_network.ADVICE} {later}"
        elif "[SSL" in why:
            later = "If the page has no https, start the link with http://"
        raise P2pfleetError(f"{url} cannot be fetched: {why}.", later) from error
