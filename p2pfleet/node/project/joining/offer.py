"""Read and verify what a link, a saved description or an invitation leads to."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from p2pfleet.core.errors import (
    BadSignature,
    ExitCode,
    Malformed,
    P2pfleetError,
    suggest,
    usage_error,
)
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkFile, plain_name
from p2pfleet.node.project.description import MAX_DOCUMENT_BYTES, Project, parse_project
from p2pfleet.node.project.description.links import (
    Link,
    fetch_project,
    parse_fingerprint,
    parse_link,
)
from p2pfleet.node.project.description.source import is_public_name
from p2pfleet.node.project.joining.invitation import PREFIX, open_invitation
from p2pfleet.node.project.owner.hosting import is_reachable
from p2pfleet.node.project.owner.hosts import name_of
from p2pfleet.node.project.trust import publishers_of

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.membership import OpenedInvitation

UNCHANGED: Final = "Nothing was changed."


@dataclass(frozen=True)
class Offer:
    """What a link leads to. It is not ``protected`` if it could have been replaced on the way."""

    network: NetworkFile
    project: Project | None = None
    link: Link | None = None
    invitation: OpenedInvitation | None = None
    protected: bool = True
    admitted: bool = False
    """This machine is a member already, so the invitation need not be valid any more."""

    @property
    def publishers(self) -> frozenset[PeerId]:
        return publishers_of(self.project, self.network)

    @property
    def name(self) -> str:
        if self.project is None:
            return plain_name(self.network.parameters.name)
        return self.project.description.name

    @property
    def out_of_reach(self) -> bool:
        """Whether the project lists no public address, unless its link is of the same LAN."""
        if self.project is None:
            return False
        addresses = self.project.network.bootstrap
        page = (self.link or Link(self.project.description.page, "")).page
        return not (is_reachable(addresses) or (addresses and not is_public_name(name_of(page))))


def open_offer(text: str) -> Offer:
    """Read and verify a link, the path of a saved description, or an invitation or its path.

    Raises:
        P2pfleetError: It cannot be read, or is not signed with the key that it names.
    """
    path, _, fingerprint = (text, "", "") if os.path.isfile(text) else text.partition("#")
    document = None
    if os.path.isfile(path):
        document, fingerprint = _read(path), parse_fingerprint(fingerprint)
    if _is_invitation(text, document or b""):
        opened = open_invitation(text, expired_too=True)
        return Offer(opened.network, invitation=opened)
    _check_is_description(path, document)
    if document is not None:
        return _verified(document, path, fingerprint)
    link = parse_link(text)
    return _verified(link, link.page, link.fingerprint)


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as stream:
            return stream.read(MAX_DOCUMENT_BYTES + 1)
    except OSError as error:
        raise usage_error(f"{path} cannot be read: {error.strerror}.", UNCHANGED) from error


def _is_invitation(text: str, document: bytes) -> bool:
    in_file = PREFIX.encode() in document.replace(b"\0", b"") and b'"format"' not in document
    return in_file or text == "-" or text.lstrip().startswith(PREFIX)


def _check_is_description(path: str, document: bytes | None) -> None:
    """Explain an empty file, a missing one and a network file. ``document`` is a file's content."""
    if document is not None and not document.strip():
        raise usage_error(f"{path[:120]} is empty.", "Copy the invitation or project.json again.")
    if path.endswith(".toml") or (document is None and _names_a_file(path)):
        raise usage_error(
            f"there is no file {path[:120]}." if document is None
            else f"{path[:120]} is no link, project.json or invitation.",
            suggest(
                "Give a project's link or an invitation's file. For a network file, run: {}",
                "init --network FILE",
            ),
        )  # fmt: skip


def _names_a_file(text: str) -> bool:
    return (
        text.startswith(("/", "./", "../", "~"))
        or ("/" not in text and text.endswith((".json", ".txt")))
        or ("://" not in text and text.rpartition(".")[2] in ("invitation", "invite", "inv"))
    )


def _verified(source: Link | bytes, path: str, fingerprint: str) -> Offer:
    link = source if isinstance(source, Link) else None
    try:
        project, protected = (
            fetch_project(source) if isinstance(source, Link) else (parse_project(source), True)
        )
    except BadSignature as error:
        raise P2pfleetError(
            f"The description at {path} was changed after its owner signed it.",
            f"{UNCHANGED} Tell the project's owner.",
            ExitCode.UNTRUSTED,
        ) from error
    except Malformed as error:
        raise P2pfleetError(
            f"{path} holds no valid p2pfleet project: {error}.",
            "Check the link. If it is right, upgrade p2pfleet or tell the project's owner.",
        ) from error
    if not project.network.id.hex().startswith(fingerprint):
        raise P2pfleetError(
            f"The project at {path} is not signed with the key that the link names "
            f"({fingerprint}).",
            f"{UNCHANGED} Somebody may have replaced it: ask the project's owner for the link.",
            ExitCode.UNTRUSTED,
        )
    return Offer(project.network, project, link, protected=protected or bool(fingerprint))
