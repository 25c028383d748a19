"""Drop the votes of another publisher's job from memory. Frames and outputs stay on disk."""

from msgspec.structs import replace

from p2pfleet.core.effects import Effect
from p2pfleet.core.model.ids import Digest, Millis
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.replication.archive import Archive
from p2pfleet.core.state.replication.copies import entries_of
from p2pfleet.core.state.replication.custody import Custody
from p2pfleet.core.state.replication.host_copies import HostCopies
from p2pfleet.core.state.replication.replicas import CustodyContext
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import Keep
from p2pfleet.core.wire.verified import VerifiedFrame


def archive(job: Job, sampling_secret: bytes, now: Millis) -> None:
    """Replace the job's votes by an :class:`Archive`. Its claims must have been released."""
    old = job.settlement
    job.archive = _outputs(job)
    job.archive.units = len(old.units)
    job.settlement = replace(
        Settlement.create(job.id, job.manifest, old.since, judge=False),
        tally=old.tally, decided=old.decided, votes=old.votes, drafting=old.drafting,
        snapshot_number=old.snapshot_number, excluded=old.excluded, gateways=old.gateways,
    )  # fmt: skip
    job.custody = _inputs(job.custody, job.archive, sampling_secret, now)
    for log in job.logs.values():
        log.marks.clear()
    if not job.hosting:
        job.volunteer = job.retired = None


def _outputs(job: Job) -> Archive:
    found, settlement, mine = Archive(), job.settlement, job.custody.copies.mine
    for number, unit in sorted(settlement.units.items(), key=lambda one: one[1].latest_vote):
        for peer, votes in unit.votes.items():
            found.entitle(settlement.gateways.get(peer, peer), number)
            for vote in votes:
                if vote.digest in mine:
                    found.keep(vote.digest, number, mine[vote.digest] or vote.length)
                elif job.hosting:
                    found.want(vote.digest, number, peer, vote.length)
        for peer, owed in unit.unrevealed.items() if job.hosting else ():
            if (key := (peer, owed.frame, owed.index)) not in found.commits:
                found.expect(key, settlement.commits[key[1:]].entry)
    if not job.hosting:
        volunteer = job.volunteer or job.retired
        for digest, numbers in volunteer.answers.outputs.items() if volunteer else ():
            found.keep(digest, min(numbers, default=0))
        return found
    # These reveals have overtaken their commitment or claim, so they are no votes yet.
    early = [(peer, one) for peer, some in settlement.pending.items() for one in some.values()]
    for peer, parked in settlement.parked.items():
        early += [(peer, one.reveal) for one in parked.values() if one.reveal]
    for peer, reveal in early:
        for item in reveal[3].items:
            found.want(item.digest, item.unit, peer, item.length)
    return found


def _inputs(old: Custody, outputs: Archive, sampling_secret: bytes, now: Millis) -> Custody:
    """Return the custody of all but the ``outputs``. A host fetches again what was on its way."""
    table = old.table
    new = Custody.create(table.me, sampling_secret)
    mine = {
        d: n for d, n in old.copies.mine.items() if d in table.inputs or not outputs.known.has(d)
    }
    new.table = replace(
        new.table, hosts=table.hosts, known=table.known, inputs=table.inputs, shards=table.shards,
        packs=table.packs, claimed={digest: {table.me: True} for digest in mine},
    )  # fmt: skip
    unsure = {digest: True for digest in old.copies.unsure if digest in mine}
    new.copies = replace(
        new.copies, mine=mine, unsure=unsure, used=sum(mine.values()), weights=old.copies.weights
    )
    new.host, new.look_at = old.host and HostCopies(), now
    return new


def apply(job: Job, frame: VerifiedFrame, now: Millis) -> None:
    """Take note of a stored frame of an archived job."""
    assert job.archive is not None
    table, author = job.custody.table, frame.author
    job.logs[frame.frame.shard].marks.clear()
    node = job.settlement.gateways.get(author, author)
    if job.hosting:
        job.archive.hosted(frame, node, author == table.me)
    elif node == table.me:
        job.archive.volunteered(frame)
    if author == table.me:
        kept = (d for entry in frame.frame.entries if type(entry) is Keep for d in entry.digests)
        inputs = Keep(tuple(filter(table.inputs.__contains__, kept)))
        job.custody.applied(replace(frame.frame, entries=(inputs,)), now)


def collect(job: Job, context: CustodyContext) -> list[Effect]:
    """As a host, fetch the outputs of an archived job, and declare each in its unit's shard."""
    assert job.archive is not None
    by_shard: dict[int, list[Digest]] = {}
    for digest, unit in job.archive.look(context.now).items():
        by_shard.setdefault(job.settlement.shard(unit), []).append(digest)
    for shard, digests in by_shard.items():
        job.outbox.add(job.settlement, entries_of(Keep, digests), shard, context.now)
    return job.archive.fetch(context, job.participants.hosts) if context.willing else []
