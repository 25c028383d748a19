"""Read, keep and sign the ``project.json`` of a data folder (``protocol/projects.md``)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict, replace

from p2pfleet import __version__
from p2pfleet.config.network_file import MAX_BOOTSTRAP, NETWORK_FILE, load_network, save_network
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters, network_id
from p2pfleet.core.rules.required import Required
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX, SEQUENCE_MAX, Description
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedDescription
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.project.description.document import (
    MAX_DOCUMENT_BYTES,
    PROJECT_FILE,
    Project,
    parse_project,
)
from p2pfleet.node.project.description.release import with_release
from p2pfleet.node.project.description.trust_file import read_trust, write_trust
from p2pfleet.system.files import locked

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile
    from p2pfleet.runtime.crypto.signing import Signer


def read_project(folder: Path) -> Project | None:
    """Return the project of a data folder, or ``None`` if its network has no description.

    Raises:
        P2pfleetError: The file is unreadable, or was changed after signing.
    """
    file = folder / PROJECT_FILE
    try:
        with file.open("rb") as stream:
            return parse_project(stream.read(MAX_DOCUMENT_BYTES + 1))
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, Malformed) as error:
        raise P2pfleetError(
            f"{file} cannot be used: {getattr(error, 'strerror', None) or error}.",
            suggest(
                "Delete it; the node then gets the description from the project's members. The "
                "project's owner changes it with '{}'.",
                "project update",
            ),
            ExitCode.DAMAGED,
        ) from error


def pins(folder: Path) -> JsonFile[tuple[str, ...]]:
    """Return the file of the links, without their scheme, by which ``folder`` has joined."""
    from p2pfleet.adapters.store import JsonFile

    advice = "Delete it, and join again with the project's whole link."
    return JsonFile(folder / "pin.json", (), advice, tuple[str, ...])


def keep_project(folder: Path, project: Project, me: PeerId | None = None) -> None:
    """Save what is new in ``project``, and bring the network file in line with it.

    That file gets the description's addresses, except those of the node ``me``, and the new key.

    Raises:
        P2pfleetError: A file cannot be read or written.
    """
    with project_lock(folder):
        known = read_project(folder)
        project = project if known is None else known.updated(project)
        if project != known:
            _replace(folder, known, project, me)


def put_project(
    folder: Path, project: Project, me: PeerId | None, network: NetworkFile | None = None
) -> None:
    """Save ``project`` whatever ``folder`` holds, and with it a ``network`` file that fits it."""
    with project_lock(folder):
        _replace(folder, read_project(folder), project, me, network)


def _replace(
    folder: Path,
    known: Project | None,
    project: Project,
    me: PeerId | None,
    network: NetworkFile | None = None,
) -> None:
    # For good, so that listing a stolen key again does not restore the trust in it.
    if (trusted := read_trust(folder)) - project.trustable:
        write_trust(folder, trusted & project.trustable)
    with os_errors_explained(folder / PROJECT_FILE):
        replace_file(folder / PROJECT_FILE, project.document)
    if not (folder / NETWORK_FILE).exists():
        return
    before, wanted = load_network(folder / NETWORK_FILE), project.network
    if before.parameters != project.parameters:
        return
    network = network or _with_key(before, project)
    old = () if known is None else known.description.addresses
    new = [one for one in wanted.bootstrap if not me or peer_text(me) not in one]
    others = [one for one in network.bootstrap if one not in old]
    network = replace(network, bootstrap=tuple(dict.fromkeys((*new, *others)))[:MAX_BOOTSTRAP])
    if network != before:
        save_network(folder / NETWORK_FILE, network)


def _with_key(network: NetworkFile, project: Project) -> NetworkFile:
    """Give ``network`` the project's key changes, unless an invitation brought later ones."""
    from p2pfleet.core.state.peers.succession import supersedes
    from p2pfleet.runtime.crypto.succession import opened_changes

    wanted = project.network
    if network.changes == wanted.changes or supersedes(opened_changes(network), project.changes):
        return network
    if network.owner != wanted.owner:
        network = replace(network, requirement=None, pages=())
    return replace(network, successor=wanted.successor, changes=wanted.changes)


@contextmanager
def project_lock(folder: Path) -> Iterator[None]:
    """Keep a command and the running node from replacing the description at the same time."""
    with ExitStack() as stack:
        with suppress(OSError):  # some network file systems cannot lock a folder
            stack.enter_context(locked(folder))
        yield


def check_owner(parameters: NetworkParameters, known: Project | None, key: PeerId) -> None:
    """Raise :class:`P2pfleetError` unless ``key`` may describe the network that is ``known`` so."""
    owner = parameters.owner if known is None else known.description.owner
    if owner == key:
        return
    if known is not None and key in known.retired:
        raise usage_error(
            f"This key, {peer_text(key)}, no longer owns {known.description.name!r}: it was "
            f"replaced by {peer_text(known.description.owner)}.",
            suggest(
                "Use the folder with the new key. If you did not replace it, it was stolen: take "
                "the project back with '{}'.",
                "project recover",
            ),
        )
    named = "has no owner" if owner is None else f"belongs to {peer_text(owner)}"
    raise usage_error(
        f"The network {parameters.name} {named}; this key is {peer_text(key)}.",
        "Give the folder with the owner's key (--data-dir or --key-dir). If that key is lost, use "
        "'p2pfleet project recover'; for a project of your own, 'p2pfleet project new'.",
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
            ``name`` and ``page``. The requirement stays, unless ``required`` gives another.

    Raises:
        P2pfleetError: ``signer`` is not the owner, a field is beyond its limits, or the key's
            sequence numbers are used up.
    """
    with project_lock(folder):
        known = read_project(folder)
        check_owner(parameters, known, signer.peer)
        values: dict[str, Any] = {"sequence": -1} if known is None else asdict(known.description)
        if values["sequence"] == SEQUENCE_MAX:
            raise usage_error(
                "The description in force has the largest sequence number, so this key can sign no "
                "newer one. Somebody else probably has the key.",
                suggest(
                    "A new key starts again: run '{}' with your recovery key, or without one '{}'.",
                    "project recover",
                    "project replace-key",
                ),
            )
        values["required"] = Required() if known is None else known.required
        values |= fields | {"sequence": max(values["sequence"] + 1, now_ms)}
        signed = sign_description(parameters, signer, now_ms, values)
        if known is not None:
            signed = replace(signed, changes=known.changes)
        project = Project(parameters, signed)
        _replace(folder, known, project, signer.peer)
    return project


def sign_description(
    parameters: NetworkParameters, signer: Signer, now_ms: int, fields: dict[str, Any]
) -> VerifiedDescription:
    """Sign these ``fields`` and this release. Raises :class:`P2pfleetError` if one is invalid."""
    values: dict[str, Any] = {"sequence": now_ms, "purpose": "", "contact": "", "addresses": ()}
    values |= {"publishers": (signer.peer,), "download_mb": 0, "memory_mb": 0} | fields
    required = values.pop("required", Required())
    members_key = signer.members_peer if parameters.closed else None
    entries = with_release(values["addresses"], __version__, required, members_key)
    if required and len(entries) > PROJECT_ADDRESSES_MAX:
        raise usage_error(
            f"The project would have {len(entries)} addresses; the limit is "
            f"{PROJECT_ADDRESSES_MAX}, and its requirement takes {len(required.entries)}.",
            suggest("Shorten its reason, or use '{}'.", "project update --remove-address ADDR"),
        )
    values |= {
        "network": network_id(parameters),
        "owner": signer.peer,
        "issued_ms": now_ms,
        "publishers": tuple(sorted(set(values["publishers"]))),
        "addresses": entries,
    }
    try:
        body: Description = decode(encode(Description(**values)), Description, MAX_FRAME_BYTES)
    except (Malformed, UnicodeError) as error:
        raise usage_error(
            f"The description is not valid: {error}.", "See 'p2pfleet project new --help'."
        ) from error
    return VerifiedDescription(signer.seal(body), body)
