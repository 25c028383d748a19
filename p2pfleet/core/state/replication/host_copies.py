"""A host's replication of one job: every input, and every output that may still count.

Volunteers replicate by rank, and only certified outputs. A host also takes an output that lacks its
second vote, because its only voter may leave before the publisher returns (``protocol/hosts.md``).
"""

from itertools import islice

import msgspec

from p2pfleet.core.model.ids import Digest, Millis
from p2pfleet.core.state.replication.copies import LocalCopies
from p2pfleet.core.state.replication.replicas import CustodyContext, ReplicaTable
from p2pfleet.core.wire.messages import Reveal

HEAD_START_MS = 10_000
"""A connected publisher has this long to fetch an output first, so a short job is not copied."""
OUTPUTS_A_LOOK = 512


class HostCopies(msgspec.Struct):
    """The revealed outputs that are not here yet.

    Attributes:
        fresh: Those that no scan has seen, with the time of their reveal, oldest first.
        pending: The others, which the scans go through in rotation.
    """

    fresh: dict[Digest, Millis] = {}
    pending: dict[Digest, bool] = {}

    def revealed(self, table: ReplicaTable, entry: Reveal, now: Millis) -> None:
        """Note the outputs that a volunteer has voted for."""
        for item in entry.items:
            units = table.outputs.setdefault(item.digest, [])
            if item.unit not in units:
                units.append(item.unit)
            self.fresh.setdefault(item.digest, now)

    def scan(
        self, table: ReplicaTable, copies: LocalCopies, context: CustodyContext
    ) -> list[Digest]:
        """Return the blobs to fetch now, the most urgent last."""
        now = context.now
        since = now - HEAD_START_MS * context.present(context.settlement.manifest.publisher)
        new = [d for d, at in islice(self.fresh.items(), OUTPUTS_A_LOOK) if at <= since]
        outputs: list[Digest] = []
        for digest in dict.fromkeys([*new, *islice(self.pending, OUTPUTS_A_LOOK)]):
            self.pending.pop(digest, None)
            if digest not in copies.mine:
                self.pending[digest] = True
                if _may_count(table, digest, context, digest not in copies.retries):
                    outputs.append(digest)
        for digest in new:
            del self.fresh[digest]
        due = [
            digest
            for digest in (*table.inputs, *outputs)
            if not copies.is_here(digest) and copies.retry_at.get(digest, now) <= now
        ]
        return [*reversed(due), *(d for d in copies.unsure if d not in copies.fetching)]


def _may_count(table: ReplicaTable, digest: Digest, context: CustodyContext, first: bool) -> bool:
    """Whether an output can still become a result, and a peer would give it to a host.

    The ``first`` attempt needs no peer: an earlier key or process may have stored the output.
    """
    settlement = context.settlement
    units = [settlement.units.get(number) for number in table.outputs[digest]]
    undecided = any(unit is not None and unit.certificate is None for unit in units)
    if not (undecided or table.lasting(settlement, digest)):
        return False
    voters = list(filter(context.counts, table.voters(settlement, digest)))
    holders = (*settlement.nodes_of(voters), *table.claimed.get(digest, ()))
    offered = any(peer == table.me or context.present(peer) for peer in holders)
    return bool(voters) and (offered or first)
