"""Nodes that keep a job's data while its publisher is away."""

from __future__ import annotations

from typing import Any

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, JobId, PeerId, cid_sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.rules import custody as rule
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedManifest
from tests.core.bench import Bench, entries, execute, only
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    DAVE,
    GOOD,
    MALLORY,
    PAULA,
    Poll,
    digest,
    manifest,
    seal,
    unseal,
)

PACK = digest("a pack")
MODEL = Digest(cid_sha256(manifest().model))
OTHERS = (BOB, CAROL, DAVE, MALLORY)


def keeping(
    me: PeerId = ALICE, custody_bytes: int = 2**31, shards: int = 1, options: RunOptions = PLAIN
) -> tuple[Bench, VerifiedManifest]:
    """A volunteer among four others, with its publisher; the job has one pack, which is not meant
    for Alice."""
    bench = Bench(me)
    bench.node.custody_bytes = custody_bytes
    others = [one for one in (ALICE, *OTHERS) if one != me]
    bench.meet(PAULA, *others)
    jobs = (
        unseal(seal(manifest(units=shards, shards=shards, name=f"job {number}")))
        for number in range(1_000)
    )
    job: VerifiedManifest = next(one for one in jobs if place(one.job, PACK) == len(OTHERS))
    bench.tell(ev.ManifestReceived(PAULA, job))
    for other in others:
        bench.node.jobs[job.job].participants.join(other)
    bench.tell(ev.InputsKnown(job.job, ((PACK, 500, (0,)),), options=options))
    bench.tell(ev.JobOpened(job.job))
    return bench, job


def wanted(effects: list[Any]) -> list[Digest]:
    return [Digest(effect.ref.sha256) for effect in only(ef.Fetch, effects)]


def place(job: JobId, blob: Digest) -> int:
    """Where Alice stands among all volunteers."""
    return rule.place(job, blob, ALICE, OTHERS)


def meant_for(position: int, job: JobId, without: tuple[PeerId, ...] = ()) -> Digest:
    """A digest for which Alice stands at ``position`` among all but those."""
    others = [one for one in OTHERS if one not in without]
    for number in range(1_000):
        blob = digest(f"blob {number}")
        if rule.place(job, blob, ALICE, others) == position:
            return blob
    raise AssertionError


def with_pack(bench: Bench, job: VerifiedManifest, blob: Digest, length: int = 500) -> None:
    """Let the job's pack be this one, whether or not the node had begun to fetch the other."""
    custody = bench.node.jobs[job.job].custody
    custody.copies.fetching, custody.copies.used = {}, sum(custody.copies.mine.values())
    custody.table.inputs, custody.repair.concerning = {blob: length}, ((), ())


def arrive(bench: Bench, job: JobId, told: list[Any]) -> list[Any]:
    """What the node fetched comes."""
    more: list[Any] = []
    for effect in only(ef.Fetch, told):
        more += bench.tell(ev.BlobArrived(job, effect.ref))
    return more


def kept(effects: list[Any]) -> list[Digest]:
    found = [entry for entry in entries(effects) if isinstance(entry, ms.Keep)]
    return [blob for entry in found for blob in entry.digests]


def vouch(bench: Bench, job: JobId, blob: Digest, *keepers: PeerId) -> None:
    """These peers sign for a blob and pass a challenge."""
    bench.hear(*(Poll(job)[one].says(ms.Keep((blob,))) for one in keepers))
    for one in keepers:
        bench.tell(ev.ChallengeAnswered(job, blob, one, "good"))


def holding(bench: Bench, job: VerifiedManifest) -> None:
    """Alice and Bob vote for the output of unit 0, and the publisher leaves."""
    poll = Poll(job.job)
    execute(bench, job, 0)
    theirs = poll[BOB].commits({0: GOOD})
    bench.hear(theirs)
    bench.wait(200)
    mine = [unseal(one.frame) for one in only(ef.SaveFrame, bench.effects)]
    mine = [
        one
        for one in mine
        if one.author == ALICE and any(isinstance(e, ms.Commit) for e in one.frame.entries)
    ]
    bench.hear(poll[BOB].reveals(theirs, [theirs, *mine]))
    bench.wait(6_000)
    assert bench.state(0) == "certified"
    bench.tell(ev.PeerDisconnected(PAULA))
