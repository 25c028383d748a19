"""Save the list of the owner's other machines and their last status."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.adapters.store.json_file import damage_explained
from p2pfleet.core.errors import suggest
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.wire.own_machines import MachineReport
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.ports.network import OwnMachine

MACHINE_FILE = "machines.json"
MAX_FILE_BYTES = 2**18
MAX_MACHINES = 32


class _Row(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=40)]
    peer: Annotated[str, Meta(max_length=80)]
    seen_ms: int | None = None
    report: MachineReport | None = None


class MachineFile:
    """The port :class:`MachineStore`. Has one user at a time."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / MACHINE_FILE

    def load(self) -> tuple[OwnMachine, ...]:
        """What was saved last. Raises :class:`P2pfleetError` when the file is damaged."""
        advice = suggest("Remove it, and add your other machines again ({}).", "machines add")
        with damage_explained(self._path, advice), suppress(FileNotFoundError):
            kind = Annotated[list[_Row], Meta(max_length=MAX_MACHINES)]
            with self._path.open("rb") as file:
                rows = msgspec.json.decode(file.read(MAX_FILE_BYTES), type=kind)
            return tuple(
                OwnMachine(row.name, PeerId(parse_peer(row.peer)), row.seen_ms, row.report)
                for row in rows
            )
        return ()

    def save(self, machines: Sequence[OwnMachine]) -> None:
        """Keep these, durably, and no others."""
        rows = [_Row(one.name, peer_text(one.peer), one.seen_ms, one.report) for one in machines]
        with os_errors_explained(self._path):
            replace_file(self._path, msgspec.json.encode(rows))
