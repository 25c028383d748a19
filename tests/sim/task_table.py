"""The table that a task gets from several simulated jobs, and the bound that it prints."""

from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.evidence.error_bound import JobPart, error_bound_of
from p2pfleet.runtime.basis import basis_view
from p2pfleet.sim.checkers.bound import PrintedBound
from p2pfleet.sim.signatures import opened


def results(cluster, job):
    """Yield the unit, rows and wrong rows of each settled result that no caught key has voided."""
    machine, batches = cluster.publisher(job), cluster.world.batches
    kept = (one for key, one in machine.disk.frames.items() if key[0] == job)
    authors = {frame.hash: frame.author for frame in (opened(one, VerifiedFrame) for one in kept)}
    for unit, row in machine.disk.jobs[job].units.items():
        if row.state != "settled":
            continue
        proof = decode(row.detail, Certificate, MAX_FRAME_BYTES)
        voters = [] if proof.audit else [authors[vote.frame] for vote in proof.votes]
        if not machine.node.reputations.voids(voters, cluster.published[job].issued_ms):
            right = proof.digest in machine.right_digests(job, unit)
            wrong = 0 if right else len(batches.wrong_rows(job, unit, proof.digest))
            yield unit, batches.rows(job, unit), wrong


def table_bound(cluster, uses=lambda job, unit, wrong: True):
    """Return the product's bound on the results that the table ``uses``, and the truth."""
    parts, wrong, executed = [], 0, 0
    for job, manifest in cluster.published.items():
        used = [one for one in results(cluster, job) if uses(job, one[0], one[2])]
        tally = cluster.publisher(job).disk.jobs[job].audits
        items = sum(cluster.world.batches.size(job, one[0]) for one in used)
        rows = sum(one[1] for one in used)
        parts.append(JobPart(basis_view(manifest, tally, tally.rows.items), items, 0, (rows, 0)))
        wrong += sum(one[2] for one in used)
        executed += min(rows, tally.rows.executed)
    bound = error_bound_of(parts)
    share = 1.0 if bound.wrong_share_max is None else bound.wrong_share_max
    return PrintedBound(share, bound.rows, wrong, bound.rows if share == 1 else executed)
