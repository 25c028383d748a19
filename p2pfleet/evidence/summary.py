"""Summarise a job: votes per peer, disagreements, and progress over time.

Everything except times is derived from certificates, their frames and the publisher's verdicts, so
the publisher's node and a reader of the results folder compute the same summary. All counts are
items: a vote for a batch is a vote for each item in it.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import TypedDict

import msgspec

from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId, peer_text
from p2pfleet.core.model.job import MAX_UNITS
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import (
    AnyManifest,
    Certificate,
    Closure,
    Commit,
    Endorse,
    Frame,
    Manifest,
    Reveal,
    Sealed,
    VoteRef,
    frame_hash,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.readers import JobRows, rows_read
from p2pfleet.evidence.verdicts import Verdicts, recorded
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.records.job_note import is_copy

DISPUTES_TOLD = 100
POINTS_MAX = 200
_PLAIN = Batching(MAX_UNITS)


class Share(msgspec.Struct, frozen=True):
    """One peer's ``votes`` for certified results, and its votes ``against`` them.

    Its ``unjudged`` answers have other bytes, which may or may not be within the job's tolerance.
    """

    peer: str
    votes: int
    against: int
    unjudged: int = 0


class Dispute(msgspec.Struct, frozen=True, omit_defaults=True):
    """A certified unit to which there were several answers. ``votes`` decided it against those of
    ``against``, or (``by_word``) the publisher did by running the unit itself. A dispute about a
    batch concerns ``units`` items, starting at ``unit``."""

    unit: int
    state: str
    answers: int
    votes: int
    against: tuple[str, ...]
    by_word: bool
    units: int = 1


class JobSummary(msgspec.Struct, frozen=True):
    """``replicas``: how many certified units have so many answers in their certificate.
    ``shares`` are sorted by votes; ``disputes`` are the first hundred of ``disputed``."""

    replicas: dict[int, int]
    shares: tuple[Share, ...]
    disputed: int
    disputes: tuple[Dispute, ...]


class Course(TypedDict):
    """See :func:`course_of`."""

    published_ms: int
    first_certified_ms: int | None
    last_over_ms: int | None
    closed_ms: int | None
    executions: int
    progress: list[list[int]]


class Account(JobSummary, frozen=True):
    """A summary, with the items that each peer ``executed``.

    For an own job, ``readers`` has the rows that each peer could read, and ``claimed`` those of
    them that it claimed. It had the others as a host, keeper, proxy, gateway or key delegate.
    """

    executed: dict[str, int]
    course: Course
    readers: dict[str, int] = {}
    claimed: dict[str, int] = {}


ACCOUNT = ControlMethod[Account | None]("account")
Decided = tuple[str, Certificate]
"""The state of a certified or settled unit, and its certificate."""


def account_of(
    decided: Iterable[Decided],
    frames: Mapping[FrameHash, Frame],
    batching: Batching,
    verdicts: Verdicts,
    earlier_votes: Mapping[int, int] | None = None,
) -> JobSummary:
    """Summarise these units. Votes whose frames are missing are left out.

    Of the units that were copied from an earlier key's job, only the ``earlier_votes`` are known.
    """
    replicas: Counter[int] = Counter()
    votes: Counter[PeerId] = Counter()
    against: Counter[PeerId] = Counter()
    unjudged: Counter[PeerId] = Counter()
    disputes: list[Dispute] = []
    disputed = 0
    for state, certificate in decided:
        agreed = _voters(certificate.votes, frames)
        others = _voters(certificate.against, frames)
        span = batching.span(certificate.unit)
        if (earlier := (earlier_votes or {}).get(certificate.unit)) != 0:  # 0: not recorded
            replicas[earlier or len(agreed) + len(others)] += len(span)
        for peer in [*others]:
            if (verdict := verdicts.on(certificate.unit, peer)) == "right":
                agreed[peer] = others.pop(peer)
            elif verdict == "unjudged":
                unjudged[peer] += len(span)
                del others[peer]
        votes.update(dict.fromkeys(agreed, len(span)))
        against.update(dict.fromkeys(others, len(span)))
        if not others:
            continue
        disputed += len(span)
        if len(disputes) < DISPUTES_TOLD:
            disputes.append(
                Dispute(
                    span.start,
                    state,
                    len({certificate.digest, *others.values()}),
                    len(agreed),
                    tuple(peer_text(peer) for peer in sorted(others)),
                    certificate.audit is not None,
                    len(span),
                )
            )
    peers = sorted({*votes, *against, *unjudged}, key=lambda one: (-votes[one], against[one], one))
    shares = (Share(peer_text(peer), votes[peer], against[peer], unjudged[peer]) for peer in peers)
    return JobSummary(dict(sorted(replicas.items())), tuple(shares), disputed, tuple(disputes))


def _voters(refs: Sequence[VoteRef], frames: Mapping[FrameHash, Frame]) -> dict[PeerId, Digest]:
    """Return the digest that each author of these votes voted for."""
    found: dict[PeerId, Digest] = {}
    for ref in refs:
        frame = frames.get(ref.frame)
        if frame is None or ref.index >= len(frame.entries):
            continue
        entry = frame.entries[ref.index]
        if isinstance(entry, Endorse):
            found[frame.author] = Digest(entry.digest)
        elif isinstance(entry, Reveal) and ref.item < len(entry.items):
            found[frame.author] = Digest(entry.items[ref.item].digest)
    return found


# ---- progress over time --------------------------------------------------------------------------


def course_of(
    published_ms: int,
    closed_ms: int | None,
    times: Sequence[tuple[int | None, int | None]],
    executions: int,
    sizes: Sequence[int] | None = None,
) -> Course:
    """Describe a job's progress over time, by its publisher's clock (UTC milliseconds).

    ``times`` are those of ``Store.unit_times``. ``progress`` has lines of (time, units certified by
    then, units settled or failed by then), ``POINTS_MAX`` at most; ``executions`` counts every
    answer that somebody committed to, whether it counts or not. ``sizes`` are the items of each
    of ``times``; by default one.
    """

    def curve(column: int) -> tuple[list[int], list[int]]:
        rows = zip(times, sizes or [1] * len(times), strict=True)
        points = sorted((at, size) for row, size in rows if (at := row[column]) is not None)
        return [at for at, _ in points], [0, *accumulate(size for _, size in points)]

    (certified, certified_by), (over, over_by) = curve(0), curve(1)
    moments = sorted({*certified, *over})
    if len(moments) > POINTS_MAX:
        first, span = moments[0], moments[-1] - moments[0]
        moments = [first + span * step // (POINTS_MAX - 1) for step in range(POINTS_MAX)]
    return {
        "published_ms": published_ms,
        "first_certified_ms": certified[0] if certified else None,
        "last_over_ms": over[-1] if over else None,
        "closed_ms": closed_ms,
        "executions": executions,
        "progress": [
            [at, certified_by[bisect_right(certified, at)], over_by[bisect_right(over, at)]]
            for at in moments
        ],
    }


def executed(frames: Iterable[Frame], batching: Batching = _PLAIN) -> Counter[PeerId]:
    """Count the items that each author committed to, each once."""
    units: dict[PeerId, set[int]] = {}
    for frame in frames:
        for entry in frame.entries:
            if isinstance(entry, Commit):
                units.setdefault(frame.author, set()).update(item.unit for item in entry.items)
    return Counter(
        {peer: sum(len(batching.span(unit)) for unit in found) for peer, found in units.items()}
    )


# ---- at a node -----------------------------------------------------------------------------------


def course_at(
    store: Store, stored: StoredJob, frames: Iterable[Frame], batching: Batching = _PLAIN
) -> Course:
    """Return ``course_of`` a job in ``store``, as far as this node saw it."""
    manifest: Manifest = decode(stored.manifest.body, AnyManifest, MAX_FRAME_BYTES)
    closed_ms = None
    if stored.closure is not None:
        closure: Closure = decode(stored.closure.body, Closure, MAX_FRAME_BYTES)
        closed_ms = closure.issued_ms
    times = [] if is_copy(manifest) else store.unit_times(stored.job)  # those of the copying
    sizes = [batching.size or 1] * len(times)
    if batching.size and sizes and store.units_among(stored.job, [manifest.units - 1]):
        sizes[-1] = len(batching.span(manifest.units - 1))
    executions = executed(frames, batching).total()
    return course_of(manifest.issued_ms, closed_ms, times, executions, sizes)


def account_at(
    store: Store,
    job: JobId,
    batching: Batching = _PLAIN,
    earlier_votes: Mapping[int, int] | None = None,
    own_rows: JobRows | None = None,
) -> Account | None:
    """Summarise a job in ``store``, if it is there. Reads all its frames: call it in a thread."""
    stored = store.job(job)
    if stored is None:
        return None  # a job that this node refused
    rows = store.units(job)
    frames = {frame_hash(sealed): opened(sealed) for sealed in store.job_frames(job)}
    decided = (
        (state, decode(detail, Certificate, MAX_FRAME_BYTES))
        for _, state, detail in rows
        if state in ("certified", "settled") and detail
    )
    manifest: Manifest = decode(stored.manifest.body, AnyManifest, MAX_FRAME_BYTES)
    verdicts = Verdicts.of(manifest, recorded(store.moves(job)))
    made = account_of(decided, frames, batching, verdicts, earlier_votes)
    by_peer = executed(frames.values(), batching)
    counts = {peer_text(peer): by_peer[peer] for peer in sorted(by_peer)}
    course = course_at(store, stored, frames.values(), batching)
    read = () if own_rows is None else rows_read(store, job, frames.values(), own_rows, batching)
    return Account(made.replicas, made.shares, made.disputed, made.disputes, counts, course, *read)


def opened(sealed: Sealed) -> Frame:
    """Decode a frame that was verified when it arrived."""
    frame: Frame = decode(sealed.body, Frame, MAX_FRAME_BYTES)
    return frame
