"""Save a node's bans in a small file, which is safe to delete."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfleet.adapters.store.json_file import damage_explained
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.durable_file import replace_file
from p2pfleet.ports.network import Ban

BAN_FILE = "bans.json"
MAX_FILE_BYTES = 2 * 2**20
MAX_BANS = 1024


class _Row(msgspec.Struct, forbid_unknown_fields=True):
    peer: str
    address: str
    reason: str
    since_ms: int
    lasts_ms: int
    times: int


class BanFile:
    """The port :class:`BanStore`. Has one user at a time."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / BAN_FILE

    def load_bans(self) -> list[Ban]:
        """What was saved last. Raises :class:`P2pfleetError` when the file is damaged."""
        advice = "Remove it. This lifts all bans; nothing else is lost."
        with damage_explained(self._path, advice), suppress(FileNotFoundError):
            with self._path.open("rb") as file:
                rows = msgspec.json.decode(file.read(MAX_FILE_BYTES), type=list[_Row])
            return [
                Ban(
                    parse_peer(row.peer) if row.peer else None,
                    row.address,
                    row.reason,
                    row.since_ms,
                    max(row.lasts_ms, 0),
                    max(row.times, 1),
                )
                for row in rows[:MAX_BANS]
            ]
        return []

    def save_bans(self, bans: Sequence[Ban]) -> None:
        rows = [
            _Row("" if peer is None else peer_text(peer), *rest)
            for peer, *rest in map(msgspec.structs.astuple, bans[-MAX_BANS:])
        ]
        replace_file(self._path, msgspec.json.format(msgspec.json.encode(rows), indent=1))
