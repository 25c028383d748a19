"""Read, verify and write ``project.json``: a network's parameters and its signed description.

The file in a project's folder has the same bytes as ``<page>/project.json``
(``protocol/projects.md``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from p2pfleet.config.addresses import check_bootstrap
from p2pfleet.config.network_file import MAX_BOOTSTRAP, NETWORK_FILE, load_network, save_network
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters, network_id
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import Description, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedDescription
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.system.files import locked

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.signing import Signer

PROJECT_FILE = "project.json"
MAX_DOCUMENT_BYTES = 64 * 1024
FINGERPRINT_DIGITS = 32


class _Network(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    testnet: bool
    owner: str
    puzzle_bits: int
    votes_a_subnet: int
    closed: bool


class _Description(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    sequence: int
    issued_ms: int
    name: str
    purpose: str
    contact: str
    publishers: tuple[str, ...]
    addresses: tuple[str, ...]
    page: str
    download_mb: int
    memory_mb: int


class _Document(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: Literal["p2pfleet-project/1"]
    network: _Network
    description: _Description
    signature: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{128}\Z")]


@dataclass(frozen=True)
class Project:
    """A network's parameters, with a description that the network's owner signed."""

    parameters: NetworkParameters
    verified: VerifiedDescription

    @property
    def description(self) -> Description:
        return self.verified.description

    @property
    def network(self) -> NetworkFile:
        """The network, with the description's addresses as its bootstrap addresses."""
        usable = (one for one in self.description.addresses if check_bootstrap(one) is None)
        return NetworkFile(self.parameters, tuple(usable))

    @property
    def fingerprint(self) -> str:
        """The first 128 bits of the network id, which is a hash over the owner's key."""
        return self.description.network.hex()[:FINGERPRINT_DIGITS]

    @property
    def link(self) -> str:
        """What a volunteer gives to ``p2pfleet join``."""
        return f"{self.description.page}#{self.fingerprint}"

    @property
    def document(self) -> bytes:
        """The content of ``project.json``."""
        owner = peer_text(self.description.owner)
        document = _Document(
            "p2pfleet-project/1",
            _Network(**msgspec.structs.asdict(self.parameters) | {"owner": owner}),
            _Description(**self._fields()),
            self.verified.sealed.signature.hex(),
        )
        return msgspec.json.format(msgspec.json.encode(document)) + b"\n"

    def replaces(self, other: Project) -> bool:
        """Whether this is a newer description of the same network."""
        newer = self.description.sequence > other.description.sequence
        return newer and self.parameters == other.parameters

    def view(self) -> dict[str, Any]:
        """Return the project as ``status`` and ``--json`` show it."""
        return self._fields() | {
            "link": self.link,
            "fingerprint": self.fingerprint,
            "owner": peer_text(self.description.owner),
            "closed": self.parameters.closed,
        }

    def _fields(self) -> dict[str, Any]:
        fields = {key: getattr(self.description, key) for key in _Description.__struct_fields__}
        fields["publishers"] = [peer_text(one) for one in self.description.publishers]
        fields["addresses"] = list(self.description.addresses)
        return fields


def parse_project(document: bytes) -> Project:
    """Decode ``project.json`` and verify the owner's signature.

    Raises:
        Malformed: The bytes are too many, are no such document, or were changed after signing.
    """
    from p2pfleet.runtime.crypto.signing import open_sealed

    if len(document) > MAX_DOCUMENT_BYTES:
        raise Malformed(f"it is larger than the limit of {MAX_DOCUMENT_BYTES // 1024} KiB")
    try:
        found = msgspec.json.decode(document.removeprefix(b"\xef\xbb\xbf"), type=_Document)
        owner = parse_peer(found.network.owner)
        parameters = NetworkParameters(**msgspec.structs.asdict(found.network) | {"owner": owner})
        parameters = decode(encode(parameters), NetworkParameters, MAX_FRAME_BYTES)
        publishers = tuple(map(parse_peer, found.description.publishers))
        fields = msgspec.structs.asdict(found.description) | {"publishers": publishers}
        body = encode(Description(network_id(parameters), owner, **fields))
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise Malformed(ascii(str(error))[1:-1][:200]) from error
    verified = open_sealed(Sealed(body, owner, bytes.fromhex(found.signature)))
    assert isinstance(verified, VerifiedDescription)
    return Project(parameters, verified)


def read_project(folder: Path) -> Project | None:
    """Return the project of a data folder, or ``None`` if its network has no description.

    Raises:
        P2pfleetError: The file is unreadable, or was changed after signing.
    """
    file = folder / PROJECT_FILE
    try:
        with file.open("rb") as stream:
            return parse_project(stream.read(MAX_DOCUMENT_BYTES + 1))
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, Malformed) as error:
        raise P2pfleetError(
            f"{file} cannot be used: {getattr(error, 'strerror', None) or error}.",
            "Delete it; the node then gets the description from the project's members. The "
            "project's owner changes it with 'p2pfleet project update'.",
            ExitCode.DAMAGED,
        ) from error


def save_project(folder: Path, project: Project) -> None:
    """Write ``project`` into ``folder``, durably."""
    with os_errors_explained(folder / PROJECT_FILE):
        replace_file(folder / PROJECT_FILE, project.document)


def keep_project(folder: Path, project: Project, me: PeerId | None = None) -> None:
    """Save ``project`` unless ``folder`` has a newer one, and replace the earlier description's
    addresses in the network file by its own. The addresses of the node ``me`` are left out.

    Raises:
        P2pfleetError: A file cannot be read or written.
    """
    with _locked(folder):
        known = read_project(folder)
        if known is None or project.replaces(known):
            _replace(folder, known, project, me)


def _replace(folder: Path, known: Project | None, project: Project, me: PeerId | None) -> None:
    if (folder / NETWORK_FILE).exists():
        network = load_network(folder / NETWORK_FILE)
        old = () if known is None else known.description.addresses
        new = [one for one in project.network.bootstrap if not me or peer_text(me) not in one]
        others = [one for one in network.bootstrap if one not in old]
        bootstrap = tuple(dict.fromkeys((*new, *others)))[:MAX_BOOTSTRAP]
        if bootstrap != network.bootstrap and network.parameters == project.parameters:
            network = msgspec.structs.replace(network, bootstrap=bootstrap)
            save_network(folder / NETWORK_FILE, network)
    save_project(folder, project)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keep a command and the running node from replacing the description at the same time."""
    with ExitStack() as stack:
        with suppress(OSError):  # some network file systems cannot lock a folder
            stack.enter_context(locked(folder))
        yield


def check_owner(parameters: NetworkParameters, key: PeerId) -> None:
    """Raise :class:`P2pfleetError` unless ``key`` may describe the network."""
    if parameters.owner != key:
        owner = parameters.owner
        named = "has no owner" if owner is None else f"belongs to {peer_text(owner)}"
        raise usage_error(
            f"The network {parameters.name} {named}; this key is {peer_text(key)}.",
            "Give the folder with the owner's key (--data-dir or --key-dir), or start a project of "
            "your own with 'p2pfleet project new'.",
        )


def sign_project(
    folder: Path, parameters: NetworkParameters, signer: Signer, now_ms: int, **fields: Any
) -> Project:
    """Sign a description that replaces the one in ``folder``, and write it there.

    Args:
        folder: The owner's data folder.
        parameters: The network, whose owner ``signer`` must be.
        signer: The owner's key.
        now_ms: The wall clock.
        **fields: The fields of :class:`Description` that change. The first description needs
            ``name`` and ``page``.

    Raises:
        P2pfleetError: ``signer`` is not the owner, or a field is beyond its limits.
    """
    check_owner(parameters, signer.peer)
    with _locked(folder):
        known = read_project(folder)
        body = _next_description(known, parameters, now_ms, fields)
        project = Project(parameters, VerifiedDescription(signer.seal(body), body))
        _replace(folder, known, project, signer.peer)
    return project


def _next_description(
    known: Project | None, parameters: NetworkParameters, now_ms: int, fields: dict[str, Any]
) -> Description:
    values: dict[str, Any] = {"sequence": -1, "purpose": "", "contact": "", "addresses": ()}
    values |= {"publishers": (parameters.owner,), "download_mb": 0, "memory_mb": 0}
    if known is not None:
        values |= msgspec.structs.asdict(known.description)
    values |= fields
    values |= {
        "network": network_id(parameters),
        "owner": parameters.owner,
        "sequence": max(values["sequence"] + 1, now_ms),
        "issued_ms": now_ms,
        "publishers": tuple(sorted(set(values["publishers"]))),
    }
    try:
        body: Description = decode(encode(Description(**values)), Description, MAX_FRAME_BYTES)
    except (Malformed, UnicodeError) as error:
        raise usage_error(
            f"The description is not valid: {error}.", "See 'p2pfleet project new --help'."
        ) from error
    return body
