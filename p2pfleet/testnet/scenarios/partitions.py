"""Check what each side of a partition certified, and how the results converged.

At the end of a partition, each node's ledger shows what its side certified alone. Units that every
side certified are then tracked: equal answers must merge, and a unit with conflicting answers must
be reopened and settle on one.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

import msgspec

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Endorse, Frame, Reveal, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.testnet.scenarios.condition import Condition

LOOK_EVERY_S = 1.0
_UNITS = (
    "SELECT unit, state, detail FROM units"
    " WHERE job = (SELECT number FROM jobs WHERE job = ?) ORDER BY unit"
)
_FRAMES = (
    "SELECT sealed, peers.peer FROM frames JOIN peers ON peers.number = frames.author"
    " WHERE job = (SELECT number FROM jobs WHERE job = ?)"
)
_SEALED_MAX = MAX_FRAME_BYTES + 1024


class Line(msgspec.Struct, frozen=True):
    """A unit's ledger entry: its state, its certified digest, and its votes' frame hashes."""

    state: str
    digest: bytes | None = None
    votes: frozenset[bytes] = frozenset()


class UnitLedgers(Protocol):
    """Reads a job from each node's store; a store that cannot be read now appears empty."""

    def ledger(self, number: int) -> Mapping[int, Line]:
        """Return a node's ledger entries by unit."""

    def authors(self, number: int) -> Mapping[bytes, PeerId]:
        """Return the author of each frame that a node has stored, by the frame's hash."""


class StoredUnitLedgers:
    """Reads the SQLite stores of nodes that may be running; ``folder`` gives a data folder."""

    def __init__(self, folder: Callable[[int], Path], job: JobId) -> None:
        self._folder = folder
        self._job = job

    def ledger(self, number: int) -> Mapping[int, Line]:
        return {unit: _line(state, detail) for unit, state, detail in self._rows(number, _UNITS)}

    def authors(self, number: int) -> Mapping[bytes, PeerId]:
        return {
            decode(sealed, Sealed, _SEALED_MAX).hash: PeerId(peer)
            for sealed, peer in self._rows(number, _FRAMES)
        }

    def _rows(self, number: int, query: str) -> list[Any]:
        import sqlite3  # commands that do not look into stores start without it

        file = self._folder(number) / "node.sqlite"
        try:
            with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True, timeout=5)) as found:
                return found.execute(query, (self._job,)).fetchall()
        except sqlite3.Error:  # the node was just killed, or is starting
            return []


def _line(state: str, detail: bytes) -> Line:
    if state not in ("certified", "settled") or not detail:
        return Line(state)
    certificate = decode(detail, Certificate, MAX_FRAME_BYTES)
    return Line(state, certificate.digest, frozenset(vote.frame for vote in certificate.votes))


class PartitionCheck:
    """Tracks the units that every side had certified with its own votes at ``at_s``.

    It expects ``units`` of them or more, ``rivals`` with different answers. ``sides`` has the node
    numbers by name, and ``peers`` the identities by number.
    """

    def __init__(
        self,
        at_s: float,
        sides: Mapping[str, Sequence[int]],
        units: int,
        rivals: int,
        peers: Mapping[int, PeerId],
        books: UnitLedgers,
    ) -> None:
        self._at_s = at_s
        self._sides = sides
        self._wanted = (units, rivals)
        self._peers = peers
        self._books = books
        found = [self._certified(numbers) for numbers in sides.values()]
        common = set.intersection(*({*each} for each in found))
        self._digests = {unit: frozenset(each[unit] for each in found) for unit in sorted(common)}
        self._counts = [len(each) for each in found]
        self._contested: set[int] = set()
        self._agreed: set[int] = set()
        self._looked_s = at_s

    @property
    def rivals(self) -> set[int]:
        """The units for which the sides certified different answers."""
        return {unit for unit, digests in self._digests.items() if len(digests) > 1}

    def look(self, now_s: float) -> None:
        """Record which rival units are contested or agreed again, at most once a second."""
        rivals = self.rivals
        if not rivals or now_s < self._looked_s + LOOK_EVERY_S:
            return
        self._looked_s = now_s
        ledgers = [
            self._books.ledger(number) for numbers in self._sides.values() for number in numbers
        ]
        for unit in rivals:
            lines = [ledger[unit] for ledger in ledgers if unit in ledger]
            if any(line.state == "contested" for line in lines):
                self._contested.add(unit)
            digests = {line.digest for line in lines}
            if len(lines) == len(ledgers) and len(digests) == 1 and None not in digests:
                self._agreed.add(unit)

    def judge(self, ledger: Mapping[int, Line], frames: Iterable[Frame]) -> list[Condition]:
        """Check the outcome of the tracked units in the publisher's final ledger and frames."""
        units, rivals = self._wanted
        names = " and ".join(self._sides)
        counts = " and ".join(map(str, self._counts))
        same = set(self._digests) - self.rivals
        both = same & self._voted_on_every_side(frames)
        final = {
            unit: ledger[unit].digest
            for unit in self._digests
            if unit in ledger and ledger[unit].state == "settled"
        }
        kept = {unit for unit in same if final.get(unit) in self._digests[unit]}
        won = {unit for unit in self.rivals if final.get(unit) in self._digests[unit]}
        found = [
            Condition(
                f"at {self._at_s:.0f} s {names} had certified {units} of the same units, each by "
                "its own votes",
                len(self._digests) >= units and len(self.rivals) >= rivals,
                f"{len(self._digests)} of {counts}; {len(self.rivals)} of them with different "
                "answers",
            )
        ]
        if same:
            found.append(
                Condition(
                    "equal certificates merged: the answer settled with votes from every side",
                    kept == same and both == same,
                    f"{len(kept)} settled with the answer of both, {len(both)} have votes of "
                    f"every side, of {len(same)}",
                )
            )
        if rivals:
            found.append(
                Condition(
                    "rival certificates were contested, all sides certified one answer, and one "
                    "settled",
                    # Agreement implies that the losing answer was reopened, but a unit may be
                    # contested too briefly to be seen.
                    bool(self._contested) and len(self._agreed) >= rivals and won == self.rivals,
                    f"{len(self._contested)} were seen contested, {len(self._agreed)} with one "
                    f"answer everywhere, {len(won)} settled, of {len(self.rivals)}",
                )
            )
        return found

    def _certified(self, numbers: Sequence[int]) -> dict[int, bytes]:
        """The answers that a side has certified by votes of its own members."""
        own = {self._peers[number] for number in numbers}
        found: dict[int, bytes] = {}
        for number in numbers:
            # Read the ledger first: an entry's frames are stored no later than the entry.
            ledger = self._books.ledger(number)
            authors = self._books.authors(number)
            for unit, line in ledger.items():
                if line.digest is None or not line.votes:
                    continue
                if all(authors.get(vote) in own for vote in line.votes):
                    found.setdefault(unit, line.digest)
        return found

    def _voted_on_every_side(self, frames: Iterable[Frame]) -> set[int]:
        """Return the units for which every side voted for a tracked answer."""
        side_of = {
            self._peers[number]: side for side, numbers in self._sides.items() for number in numbers
        }
        voted: dict[int, set[str]] = {}
        for frame in frames:
            side = side_of.get(frame.author)
            if side is None:
                continue
            for entry in frame.entries:
                match entry:
                    case Reveal(items=items):
                        for item in items:
                            if item.digest in self._digests.get(item.unit, ()):
                                voted.setdefault(item.unit, set()).add(side)
                    case Endorse(unit=unit, digest=digest):
                        if digest in self._digests.get(unit, ()):
                            voted.setdefault(unit, set()).add(side)
        return {unit for unit, seen in voted.items() if len(seen) == len(self._sides)}
