"""Count the rows that each peer has read of a job, from the job's frames (``protocol/readers.md``).

A claim counts as a reading, whether or not the input was fetched, so the counts are upper bounds.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfleet.core.model.ids import JobId, PeerId, cid_sha256, peer_text
from p2pfleet.core.model.job import MembersTable, PrivateTable, UnitTable
from p2pfleet.core.wire.messages import Claim, Commit, Frame, Gave, Keep, Read, Reveal
from p2pfleet.core.wire.verified import VerifiedVisitor
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.signing import open_sealed

UnitsByPeer = defaultdict[PeerId, set[int]]


class JobRows(NamedTuple):
    """An own job's ``table``, the rows of each item (none: one each), and the project's hosts."""

    table: UnitTable
    counts: Sequence[int]
    hosts: Collection[PeerId]

    def opens_to(self, peer: PeerId) -> bool:
        """Whether a peer can read what it gets. A closed project's hosts cannot."""
        return not (isinstance(self.table, MembersTable) and peer in self.hosts)


def rows_read(
    store: Store, job: JobId, frames: Collection[Frame], rows: JobRows, batching: Batching
) -> tuple[dict[str, int], dict[str, int]]:
    """Return by peer the rows that it could read, and those of them that it has claimed."""
    claimed, read = UnitsByPeer(set), UnitsByPeer(set)
    for frame in frames:
        for entry in frame.entries:
            if isinstance(entry, Claim | Read):
                claimed[frame.author].update(entry.units)
            elif isinstance(entry, Commit):  # an archived job checks no claim for a vote
                claimed[frame.author].update(item.unit for item in entry.items)
    if isinstance(rows.table, PrivateTable):
        for key in store.keys_given(job):
            read[key.peer].add(key.unit)
        if rows.table.delegate is not None:
            read[rows.table.delegate].update(range(len(rows.table.units)))
    else:
        statements = (open_sealed(one) for one in store.visitors(job))
        visitors = [one.visitor for one in statements if isinstance(one, VerifiedVisitor)]
        for_visitors = [(one.gateway, claimed[one.peer]) for one in visitors]
        for peer, units in (*claimed.items(), *for_visitors, *_kept(frames, rows.table)):
            read[peer].update(units)

    def count(units: set[int]) -> int:
        spans = map(batching.span, units)
        return sum(sum(rows.counts[span.start : span.stop]) or len(span) for span in spans)

    readers = {peer: units for peer, units in sorted(read.items()) if units and rows.opens_to(peer)}
    return (
        {peer_text(peer): count(units) for peer, units in readers.items()},
        {peer_text(peer): count(units & claimed[peer]) for peer, units in readers.items()},
    )


def _kept(frames: Collection[Frame], table: UnitTable) -> Iterator[tuple[PeerId, Iterable[int]]]:
    """Yield the hosts, keepers and proxies, each with units whose input or output it got."""
    units_in = defaultdict[bytes, set[int]](set)
    packs = [cid_sha256(cid) for cid in table.packs]
    for number, unit in enumerate(table.units):
        units_in[packs[unit.pack]].add(number)
    entries = [(frame.author, entry) for frame in frames for entry in frame.entries]
    for _, entry in entries:
        for item in entry.items if isinstance(entry, Reveal) else ():
            units_in[item.digest].add(item.unit)
    for author, entry in entries:
        if isinstance(entry, Gave):
            yield entry.peer, entry.units
        if isinstance(entry, Keep | Gave):
            keeper = entry.peer if isinstance(entry, Gave) else author
            yield from ((keeper, units_in.get(digest, ())) for digest in entry.digests)
