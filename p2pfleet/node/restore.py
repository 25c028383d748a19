"""Replay the store's contents to the core as ordinary events at start-up.

A record that fails verification (corrupt, or from an older protocol) is logged and skipped; it
never prevents the start.
"""

import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec
import trio

from p2pfleet.core import events as ev
from p2pfleet.core.effects import KEPT, UnitRow
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.model.rows import NO_ROWS
from p2pfleet.core.rules.admission import ringers_hash
from p2pfleet.core.rules.closed import acceptance_order
from p2pfleet.core.state.peers.roster import Roster
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import Manifest, OpenRingers, Ringer, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import (
    Verified,
    VerifiedAcceptance,
    VerifiedClosure,
    VerifiedFrame,
    VerifiedJobsRecord,
    VerifiedManifest,
    VerifiedMembers,
    VerifiedReceipt,
    VerifiedRequirement,
    VerifiedSnapshot,
    VerifiedVisitor,
)
from p2pfleet.ports.replies.jobs import INTERRUPTED
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.records.job_note import JobNote, is_copy
from p2pfleet.runtime.crypto.membership import opened_pages
from p2pfleet.runtime.crypto.requirements import opened_requirement
from p2pfleet.runtime.crypto.signing import open_sealed, open_stored

log = logging.getLogger(__name__)

FRAMES_AT_ONCE = 256

Submit = Callable[[ev.Event], Awaitable[None]]


async def restore(
    submit: Submit,
    store: Store,
    network: NetworkFile,
    me: PeerId,
    notes: Path,
    overdue: Mapping[str, int] = {},
    with_frames: bool = True,
) -> None:
    """Submit the events that belong between ``Started`` and ``RestoreFinished``.

    ``notes`` is the folder of this node's notes on the jobs that it published, and ``overdue``
    comes from :mod:`p2pfleet.node.jobs.overdue`. Raises :class:`P2pfleetError` for a damaged store.
    """
    await _requirement(submit, store, network, me)
    await _roster(submit, store, network, me)
    rows = await trio.to_thread.run_sync(store.records)
    await submit(ev.RecordsRestored(tuple(rows)))
    for proof in await trio.to_thread.run_sync(_proofs, store):
        if proof.first.frame.network == network.id:
            await submit(proof)
    for record in await _load(store.jobs_records, VerifiedJobsRecord, "a jobs record"):
        if record.record.network == network.id:
            await submit(ev.JobsRecordReceived(me, record))
    jobs: dict[JobId, Manifest | None] = {}  # the active ones, with the manifests of own ones
    for stored in await trio.to_thread.run_sync(store.jobs):
        job = await trio.to_thread.run_sync(_job, store, stored)
        if job is None or (job.own and is_copy(job.manifest.manifest)):
            continue
        if job.manifest.manifest.network == network.id:
            job = msgspec.structs.replace(job, state=state_for(me, stored))
            await submit(msgspec.structs.replace(job, earlier_ms=overdue.get(stored.job.hex(), 0)))
            if job.state == "active":
                jobs[stored.job] = job.manifest.manifest if job.own else None
            if job.state == "active" and job.own:
                note = await trio.to_thread.run_sync(JobNote.read, notes, stored.job.hex())
                for event in await trio.to_thread.run_sync(_noted, note, stored.job):
                    await submit(event)
    if with_frames:
        await _frames(submit, store, jobs)
    for known, manifest in jobs.items():
        if manifest is not None and manifest.trust.ringers is not None:
            ringers = await trio.to_thread.run_sync(_ringers, notes, known, manifest)
            if ringers is not None:
                await submit(ringers)


def state_for(me: PeerId, stored: StoredJob) -> str:
    """Return the state of a stored job for a node with the key ``me``.

    An open own job of another key must not run: peers would reject whatever this node signed for
    it, and its closure too. It stays open in the store, and goes on once its key is back.
    """
    lacks_key = stored.own and stored.state == "active" and stored.manifest.signer != me
    return INTERRUPTED if lacks_key else stored.state


async def _requirement(submit: Submit, store: Store, network: NetworkFile, me: PeerId) -> None:
    """Submit the stored requirement of the network's owner, then that of the network file."""
    heard = await trio.to_thread.run_sync(store.requirement)
    found = open_stored(
        [] if heard is None else [heard], VerifiedRequirement, "the network's requirement"
    )
    if network.requirement is not None:
        found.append(opened_requirement(network))
    for verified in found:
        await submit(ev.RequirementReceived(me, verified))


async def _roster(submit: Submit, store: Store, network: NetworkFile, me: PeerId) -> None:
    """Submit a closed network's member lists, stored and from its file, and the acceptances."""
    if not network.parameters.closed:
        return
    for page in await _load(store.members, VerifiedMembers, "a membership record"):
        await submit(ev.MembersReceived(me, page))
    for page in opened_pages(network):
        await submit(ev.MembersReceived(me, page))
    accepted = await _load(store.acceptances, VerifiedAcceptance, "a membership record")
    for one in sorted(accepted, key=acceptance_order):
        await submit(ev.AcceptanceReceived(me, one))


async def _frames(submit: Submit, store: Store, jobs: Container[JobId]) -> None:
    frames = store.frames()
    while page := await trio.to_thread.run_sync(lambda: list(islice(frames, FRAMES_AT_ONCE))):
        chunk = [frame for of, frame in page if of in jobs]
        for frame in await trio.to_thread.run_sync(open_stored, chunk, VerifiedFrame, "a frame"):
            await submit(ev.FrameRestored(frame))


def restored_roster(network: NetworkFile, stored: Iterable[Sealed], wall_ms: int) -> Roster:
    """Return the roster that a node would start with, given its stored pages and acceptances."""
    found: list[Verified] = [*opened_pages(network)]
    for sealed in stored:
        with suppress(Malformed):
            found.append(open_sealed(sealed))
    roster = Roster(network.terms)
    for page in found:
        if isinstance(page, VerifiedMembers):
            roster.take_page(page)
    accepted = (one for one in found if isinstance(one, VerifiedAcceptance))
    for one in sorted(accepted, key=acceptance_order):
        roster.take_acceptance(one, wall_ms)
    return roster


async def _load[V: Verified](
    read: Callable[[], Iterable[Sealed]], kind: type[V], what: str
) -> list[V]:
    return await trio.to_thread.run_sync(lambda: open_stored(read(), kind, what))


def _proofs(store: Store) -> list[ev.ProofRestored]:
    restored = []
    for peer, *frames in store.proofs():
        pair = open_stored(frames, VerifiedFrame, f"a proof against {peer.hex()[:8]}")
        if len(pair) == 2:
            restored.append(ev.ProofRestored(*pair))
    return restored


def kept_job(store: Store, job: JobId) -> ev.JobRestored | None:
    """Read a job that is still kept, with its unit ledger, which the start leaves out. Blocks."""
    stored = store.job(job)
    return _job(store, stored, recalled=True) if stored and stored.state == KEPT else None


def _job(store: Store, stored: StoredJob, recalled: bool = False) -> ev.JobRestored | None:
    try:
        manifest = open_sealed(stored.manifest)
        closure = None if stored.closure is None else open_sealed(stored.closure)
    except Malformed as error:
        log.warning("a job in the store is damaged and is left out: %s", error)
        return None
    if not isinstance(manifest, VerifiedManifest) or manifest.job != stored.job:
        log.warning("a job in the store is damaged and is left out: its manifest does not match")
        return None
    due = stored.own and stored.state == "active"
    delegation = store.delegation(stored.job) if stored.state == "active" else None
    receipts = store.receipts(stored.job) if due or not stored.own else ()
    units = store.units(stored.job) if recalled or stored.state != KEPT else ()
    return ev.JobRestored(
        manifest=manifest,
        own=stored.own,
        state=stored.state,
        closure=closure if isinstance(closure, VerifiedClosure) else None,
        units=tuple(UnitRow(*row) for row in units),
        moves=tuple(store.moves(stored.job)),
        visitors=tuple(open_stored(store.visitors(stored.job), VerifiedVisitor, "a statement")),
        snapshots=tuple(
            open_stored(store.snapshots(stored.job), VerifiedSnapshot, "a trust snapshot")
        ),
        seeds=tuple(store.seeds(stored.job)),
        earnings=tuple(store.earnings(stored.job)) if due else (),
        receipts=tuple(open_stored(receipts, VerifiedReceipt, "a receipt")),
        audits=stored.audits,
        keys_given=tuple(store.keys_given(stored.job)) if due or delegation else (),
        delegation=None if delegation is None else delegation.box,
    )


def _noted(note: JobNote, job: JobId) -> list[ev.Event]:
    """Return the events for a job's rows, its place in a task and the share computed here."""
    events: list[ev.Event] = []
    if note.layout is not None and (layout := note.layout.layout()) != NO_ROWS:
        events.append(ev.RowsKnown(job, layout, note.layout.batch))
    if note.started_ms or note.output_bytes:
        events.append(ev.CostsKnown(job, note.unit_ms, note.output_bytes))
    if note.started_ms:
        events.append(ev.TaskStarted(job, note.started_ms))
    if note.follows is not None:
        earlier, relaxes = note.follows
        events.append(ev.SeriesContinued(job, JobId(bytes.fromhex(earlier)), relaxes))
    if note.withheld and note.own_cores:
        events.append(ev.JobWithheld(job))
    if note.own_cores:
        events.append(ev.OwnCoresSet(job, note.own_cores, note.unit_ms))
    if note.halted:
        events.append(ev.HaltRequested(job))
    return events


def _ringers(notes: Path, job: JobId, manifest: Manifest) -> ev.RingersKnown | None:
    """Read a job's ringers from its note; ``None`` unless they match the manifest's hash."""
    try:
        known = JobNote.read(notes, job.hex())
        opened = OpenRingers(
            secret=bytes.fromhex(known.ringers_secret),
            ringers=tuple(
                Ringer(unit, Digest(bytes.fromhex(digest))) for unit, digest in known.ringers
            ),
        )
        # Decoding checks the bounds that the types declare.
        opened = decode(encode(opened), OpenRingers, MAX_FRAME_BYTES)
    except (ValueError, OverflowError, msgspec.MsgspecError, Malformed) as error:
        log.warning("the ringers of job %s are lost: %s", job.hex()[:12], error)
        return None
    if ringers_hash(opened) != manifest.trust.ringers:
        log.warning("the ringers of job %s are lost: its note lists different ones", job.hex()[:12])
        return None
    return ev.RingersKnown(job, opened.secret, opened.ringers)
