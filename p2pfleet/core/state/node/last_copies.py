"""Tell whether deleting another publisher's job could lose a result (``protocol/jobs.md``).

Only the copies of a host and of the publisher count. Two volunteers that relied on each other could
both delete theirs.
"""

from collections.abc import Iterator

from p2pfleet.core.model.ids import Digest
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.voting.units import Unit


def has_last_copy(node: NodeState, job: Job) -> bool:
    """Whether this node has a result that neither a host nor the publisher is known to hold.

    The results of a publisher whom the owner has denied are not worth the owner's disk.
    """
    if job.manifest.publisher in node.consent.choice.deny or 0 in node.parts.open_units(job.id):
        return False
    if job.archive is not None:  # it no longer knows who keeps what
        return job.archive.count > 0
    units = job.settlement.units.values()
    return not all(_is_safe(job, unit, one) for unit in units for one in _stored(node, job, unit))


def _stored(node: NodeState, job: Job, unit: Unit) -> Iterator[Digest]:
    """Yield a unit's outputs that this node or its visitors computed, or that it has in custody."""
    for peer, votes in unit.votes.items():
        own = job.settlement.gateways.get(peer, peer) == node.me
        yield from (one.digest for one in votes if own or one.digest in job.custody.copies.mine)


def _is_safe(job: Job, unit: Unit, output: Digest) -> bool:
    """Whether the publisher has decided the unit, or a host has the output that counts for it."""
    table = job.custody.table
    result = output if unit.certificate is None else unit.certificate.digest
    keepers = (host for host in table.hosts if host in table.claimed.get(result, ()))
    return unit.final or any(not table.caught(result, host) for host in keepers)
