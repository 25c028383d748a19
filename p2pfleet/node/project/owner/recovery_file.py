"""The file of a project's recovery key: the key, and all that recovery needs on a new machine."""

import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkFile, plain_name, recovery_hash
from p2pfleet.core.state.peers.succession import appointed, chain_fault
from p2pfleet.core.wire.verified import KeyChain, key_chain
from p2pfleet.durable_file import make_folder, sync_folder, write_new_file
from p2pfleet.node.project.description.document import MAX_DOCUMENT_BYTES, ChangeText, NetworkText

TEXTS: Final = ("name", "purpose", "contact", "download_mb", "memory_mb")
"""The description's fields that the file keeps, since a thief may change the published ones."""
_ABOUT: Final = (
    "SECRET. Whoever has this file can take over the project. Keep it away from the project's "
    "machine and its backups. Use: p2pfleet project recover LINK --recovery-file FILE"
)
_Secret = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]


class _Texts(msgspec.Struct, frozen=True):
    name: str
    purpose: str
    contact: str
    download_mb: int
    memory_mb: int


class _File(msgspec.Struct, frozen=True):
    """Format 2 adds a ``checksum`` of these fields, for the swarm key and the texts."""

    format: Literal["p2pfleet-recovery/1", "p2pfleet-recovery/2"]
    about: str
    secret: _Secret
    network: NetworkText
    swarm_key: _Secret | None
    changes: tuple[ChangeText, ...]
    texts: _Texts


@dataclass(frozen=True)
class Recovery:
    """A recovery key's ``seed``. ``changes`` end in its appointment, if it was added later."""

    seed: bytes
    network: NetworkFile
    changes: KeyChain
    texts: dict[str, Any]


def default_places(folder: Path, name: str, network: bytes) -> list[Path]:
    """Return where a new recovery key goes: beside the data folder, or failing that into it.

    What lies beside a container's volume is lost with the container.
    """
    file = f"{plain_name(name)}-{network.hex()[:8]}.recovery-key"
    return [folder / file] if os.path.ismount(folder) else [folder.parent / file, folder / file]


def left_behind(folder: Path, name: str, network: bytes) -> Path | None:
    """Return a network's recovery key if it is still where it was written by default."""
    return next(filter(os.path.exists, default_places(folder, name, network)), None)


def check_place(file: Path | None, folder: Path) -> None:
    """Raise :class:`P2pfleetError` unless a new recovery key may be written to ``file``."""
    if file is None:
        return
    if os.path.lexists(file):
        raise usage_error(f"{file} exists, and is not overwritten.", "Choose another file.")
    if file.resolve().is_relative_to(folder.resolve()):
        raise usage_error(
            f"{file} is in the data folder, so a thief of the project's key would get it too.",
            "Choose a file elsewhere, such as on a USB stick.",
        )
    if not file.parent.is_dir():
        raise usage_error(f"There is no folder {file.parent}.", "Choose another file.")


def write_recovery(recovery: Recovery, file: Path | None, folder: Path) -> Path:
    """Write a new file, by default at one of :func:`default_places`, and return its path."""
    network = recovery.network
    content = _File(
        "p2pfleet-recovery/2",
        _ABOUT,
        recovery.seed.hex(),
        NetworkText.of(network.parameters),
        None if network.swarm_key is None else network.swarm_key.hex(),
        tuple(map(ChangeText.of, recovery.changes)),
        _Texts(*(recovery.texts[key] for key in TEXTS)),
    )
    fields = msgspec.to_builtins(content)
    # In ASCII, which survives an editor or a password manager with another encoding.
    data, problem = (
        f"{json.dumps(fields | {'checksum': _checksum(fields)}, indent=2)}\n".encode(),
        "",
    )
    for place in [file] if file else default_places(folder, network.parameters.name, network.id):
        try:
            make_folder(place.parent)
            write_new_file(place, data)
            sync_folder(place.parent)
        except OSError as error:
            problem = f"The recovery key cannot be written to {place}: {error.strerror or error}."
            if isinstance(error, FileExistsError):
                break
        else:
            return place
    raise usage_error(problem, "Choose another place with --recovery-file.")


def read_recovery(file: Path) -> Recovery:
    """Read a recovery key, and check that it is its project's. Raises :class:`P2pfleetError`."""
    try:
        with file.open("rb") as stream:
            return _parse(stream.read(MAX_DOCUMENT_BYTES))
    except OSError as error:
        raise usage_error(
            f"{file} cannot be read: {error.strerror or error}.", "Check --recovery-file."
        ) from error
    except (Malformed, msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise P2pfleetError(
            f"{file} is no recovery key, or is damaged: {ascii(str(error))[1:-1][:200]}.",
            "Nothing was changed. Give the file that 'p2pfleet project new' or 'project "
            "add-recovery' wrote. If no copy is intact, see 'p2pfleet manual reference/keys'.",
            ExitCode.DAMAGED,
        ) from error


def _checksum(fields: dict[str, Any]) -> str:
    """Hash the values, so that other indentation or line ends do no harm."""
    return hashlib.sha256(msgspec.json.encode(fields, order="sorted")).hexdigest()[:16]


def _parse(data: bytes) -> Recovery:
    from p2pfleet.runtime.crypto.signing import Signer, open_sealed

    wide = data.startswith((b"\xff\xfe", b"\xfe\xff"))
    text = data.decode("utf-16" if wide else "utf-8-sig")
    found, fields = msgspec.json.decode(text, type=_File), msgspec.json.decode(text)
    stated = fields.pop("checksum", None)
    if (stated or found.format != "p2pfleet-recovery/1") and stated != _checksum(fields):
        raise Malformed("its checksum does not match its content")
    swarm_key = None if found.swarm_key is None else bytes.fromhex(found.swarm_key)
    network = NetworkFile(found.network.parameters(), swarm_key=swarm_key)
    changes = key_chain(open_sealed(one.sealed(network.id)) for one in found.changes)
    seed, terms = bytes.fromhex(found.secret), network.terms
    if fault := chain_fault(changes, terms.id, PeerId(terms.owner or b""), terms.recovery):
        raise Malformed(fault)
    key = Signer(seed).peer
    if recovery_hash(key) != terms.recovery and key != appointed(changes[-1:]):
        raise Malformed("its secret is not that of the project's recovery key")
    return Recovery(seed, network, changes, msgspec.structs.asdict(found.texts))
