"""Write inputs into packs, and repack them by shard if the job has several.

A volunteer fetches and stores the packs that contain its shard's inputs. In file order every pack
would mix all shards, so inputs are repacked once the number of shards is known.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import Cid, Digest, cid_sha256, sha256
from p2pfleet.core.model.job import MAX_PACKS, UnitInput, UnitTable
from p2pfleet.core.rules.shards import units_of
from p2pfleet.ports.bulk import Packs

PACK_BYTES = 32 * 2**20
PACK_MEMBERS = 4_096
OWN_PACK_BYTES = 4 * 2**20
OWN_PACKS = 64
"""A large input becomes its own pack, which avoids a copy and a second hash. This applies only to
the first ``OWN_PACKS`` packs, because a table can list a limited number."""
SMALL_PACK_BYTES = 2**20
"""The minimum size at which a pack is closed at the end of a shard. Requesting many smaller packs
would cost a volunteer more than downloading some inputs of another shard."""

Keep = Callable[[bytes], Cid]


class Packer:
    """Appends inputs to a pack, and stores it with ``keep`` when it is full."""

    def __init__(self, keep: Keep) -> None:
        self.packs: list[Cid] = []
        self.size = 0
        self._keep = keep
        self._members: list[bytes] = []

    def add(self, number: int, data: bytes, into: dict[int, UnitInput]) -> None:
        """Add a unit's input. Raises :class:`P2pfleetError` for too many packs or a write error."""
        if len(data) >= OWN_PACK_BYTES and len(self.packs) < OWN_PACKS:
            self.close()
            cid = self._keep(data)
            into[number] = UnitInput(len(self.packs), 0, len(data), Digest(cid_sha256(cid)))
            self.packs.append(cid)
            return
        full = self.size + len(data) > PACK_BYTES or len(self._members) >= PACK_MEMBERS
        if self._members and full:
            self.close()
        into[number] = UnitInput(len(self.packs), self.size, len(data), Digest(sha256(data)))
        self._members.append(data)
        self.size += len(data)

    def close(self) -> None:
        """End the pack that is being filled, if there is one."""
        if not self._members:
            return
        if len(self.packs) >= MAX_PACKS:
            raise P2pfleetError(
                f"The inputs fill more than {MAX_PACKS} packs.", "Publish them as several jobs."
            )
        self.packs.append(self._keep(b"".join(self._members)))
        self._members, self.size = [], 0


def pack(inputs: Iterable[bytes], keep: Keep) -> UnitTable:
    """Pack the inputs of all units, in the order of their numbers; there must be at least one."""
    packer, units = Packer(keep), dict[int, UnitInput]()
    for number, data in enumerate(inputs):
        packer.add(number, data, units)
    packer.close()
    return UnitTable(tuple(packer.packs), tuple(units.values()))


def parted(table: UnitTable, salt: bytes, shards: int, packs: Packs, keep: Keep) -> UnitTable:
    """Repack the inputs so that each pack holds one shard, unless shards are too small for that.

    Inputs are read back one at a time. Raises :class:`P2pfleetError` if one is damaged.
    """
    size = sum(unit.length for unit in table.units)
    if shards == 1 or (len(table.packs) == 1 and size <= SMALL_PACK_BYTES):
        return table
    # Closing packs at the ends of shards may use at most half of MAX_PACKS.
    smallest = max(SMALL_PACK_BYTES, 2 * size // MAX_PACKS)
    packer, units = Packer(keep), dict[int, UnitInput]()
    for shard in range(shards):
        for number in units_of(salt, len(table.units), shards, shard):
            packer.add(number, read_input(packs, table, number), units)
        if packer.size >= smallest:
            packer.close()
    packer.close()
    ordered = tuple(units[number] for number in range(len(table.units)))
    return UnitTable(tuple(packer.packs), ordered)


def read_input(packs: Packs, table: UnitTable, number: int) -> bytes:
    """Read a unit's input from its pack. Raises :class:`P2pfleetError` if it is damaged."""
    unit = table.units[number]
    located = packs.locate(table.packs[unit.pack])
    data = b""
    if located is not None:
        path, start, _ = located
        with suppress(OSError), path.open("rb") as file:
            file.seek(start + unit.offset)
            data = file.read(unit.length)
    if sha256(data) != unit.sha256:
        raise P2pfleetError(
            "A stored input cannot be read back.",
            "The disk may be failing or full; check it, then submit the job again.",
            ExitCode.DAMAGED,
        )
    return data
