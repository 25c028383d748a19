"""Message types.

A *signed body* starts with a tag for its domain, version and type, and names its network and job,
so its signature cannot be reused elsewhere. It is wrapped in :class:`Sealed`, whose signature
covers the bytes as sent. A *stream message* passes between two connected peers, and the connection
authenticates its sender.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.capability import Capability, Version
from p2pfleet.core.model.decoding import DRAFT_BYTES_MAX
from p2pfleet.core.model.ids import (
    CidField,
    DigestField,
    FrameHash,
    FrameHashField,
    JobId,
    JobIdField,
    NetworkIdField,
    PeerId,
    PeerIdField,
    sha256,
)
from p2pfleet.core.model.job import (
    MAX_SHARDS,
    MAX_UNITS,
    Bytes,
    Comparison,
    Effort,
    Limits,
    ShardIndex,
    StopRule,
    Trust,
    UnitIndex,
)
from p2pfleet.core.model.labels import Labels
from p2pfleet.core.model.needs import NEEDS_MAX, Need
from p2pfleet.core.model.network import MEMBER_PAGES, MEMBERS_A_PAGE
from p2pfleet.core.wire.names import (
    MAX_FRAME_BYTES,
)

SIGNATURE_PREFIX = b"p2pfleet-signed-1:"

Clock = Annotated[int, Meta(ge=0, lt=2**53)]
Counter = Annotated[int, Meta(ge=0, lt=2**53)]
ShortText = Annotated[str, Meta(max_length=200)]
Name = Annotated[str, Meta(min_length=1, max_length=120)]
Attempt = Annotated[int, Meta(ge=0, le=255)]
VersionNumber = Annotated[int, Meta(ge=0, le=65535)]
Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]

MemberName = Annotated[str, Meta(max_length=40, pattern=r"^[^\x00-\x1f\x7f]*\Z")]

COMMIT_ITEMS_MAX = 256
INVITATION_USES_MAX = 256
SEEN_MAX = 256
SNAPSHOT_PEERS_MAX = 768
RINGERS_MAX = 128
CUSTODY_ITEMS_MAX = 256
SPENT_STEPS = 96
JOBS_RECORD_MAX = 256
SHARD_ROWS_MAX = 128
DIRECT_MAX = 64
EXCLUDED_MAX = 1024
KEYS_MAX = 256
READERS_MAX = 256
WORK_MAX = 2**62 - 1


class _Body(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Manifest(_Body, frozen=True, tag="p2pfleet/1/manifest"):
    """A job as its publisher signed it. The job's id is the SHA-256 of this body's bytes.

    Times are wall-clock milliseconds since 1970 by the publisher's clock; ``lease_ms`` is a
    duration. ``total_bytes`` is what a volunteer that did every unit would fetch. ``work`` is what
    running the model on one unit takes, in operations counted from its graph: what credit is given
    for. ``labels`` are the publisher's word. ``effort`` is what the job is worth to it.
    """

    network: NetworkIdField
    publisher: PeerIdField
    name: Name
    model: CidField
    model_bytes: Bytes
    table: CidField
    table_bytes: Bytes
    units: Annotated[int, Meta(ge=1, le=MAX_UNITS)]
    total_bytes: Annotated[int, Meta(ge=0, le=2**50)]
    limits: Limits
    comparison: Comparison
    stop: StopRule
    shards: Annotated[int, Meta(ge=1, le=MAX_SHARDS)]
    lease_ms: Annotated[int, Meta(ge=1_000, le=24 * 3600 * 1000)]
    issued_ms: Clock
    expires_ms: Clock
    salt: Annotated[bytes, Meta(min_length=16, max_length=16)]
    trust: Trust = Trust()
    work: Counter = 0
    labels: Labels = Labels()
    effort: Effort = Effort()


class Closure(_Body, frozen=True, tag="p2pfleet/1/closure"):
    """The publisher's word that a job needs no more work: it is complete, or it is cancelled."""

    network: NetworkIdField
    job: JobIdField
    publisher: PeerIdField
    completed: bool
    issued_ms: Clock


class PeerRecord(_Body, frozen=True, tag="p2pfleet/1/peer"):
    """What a node says of itself. A higher ``sequence`` replaces a lower one."""

    network: NetworkIdField
    peer: PeerIdField
    sequence: Counter
    issued_ms: Clock
    expires_ms: Clock
    software: Annotated[str, Meta(max_length=64)]
    roles: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=16)], ...], Meta(max_length=4)
    ]
    slots: Annotated[int, Meta(ge=0, le=4096)]
    addresses: Annotated[tuple[Annotated[str, Meta(max_length=200)], ...], Meta(max_length=8)]
    capability: Capability


class Requirement(_Body, frozen=True, tag="p2pfleet/1/requirement"):
    """What the owner of a network asks of its nodes. A higher ``sequence`` replaces a lower one.

    Below ``onnxruntime`` a node runs no strangers' work.
    """

    network: NetworkIdField
    owner: PeerIdField
    sequence: Counter
    issued_ms: Clock
    onnxruntime: Version


class PeerChecks(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """How many checks a peer has passed (k of the credibility rule)."""

    peer: PeerIdField
    checks: Annotated[int, Meta(ge=1, le=1_000_000)]


class Snapshot(_Body, frozen=True, tag="p2pfleet/1/snapshot"):
    """A publisher's records of peers for one class of models, which weigh their votes.

    Its name is the SHA-256 of the body's bytes. A higher ``number`` replaces a lower one; peers
    stand in ascending order of their keys, each once; who is not in it is a newcomer.
    """

    network: NetworkIdField
    publisher: PeerIdField
    model_class: Annotated[str, Meta(min_length=1, max_length=64)]
    number: Counter
    issued_ms: Clock
    records: Annotated[tuple[PeerChecks, ...], Meta(max_length=SNAPSHOT_PEERS_MAX)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.records):
            if one.peer >= two.peer:
                raise ValueError("records must be in ascending order of keys, each key once")


class MemberEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One key of which the owner of a closed network says something: a member, or (``admitted``
    false) a peer that was removed or an invitation that was withdrawn. ``name`` is for people."""

    peer: PeerIdField
    name: MemberName
    admitted: bool


class Members(_Body, frozen=True, tag="p2pfleet/1/members"):
    """One page of a closed network's list of members. A higher ``sequence`` replaces a lower one of
    the same page.

    A key stands on the page of its highest four bits; keys ascend, each once.
    """

    network: NetworkIdField
    owner: PeerIdField
    page: Annotated[int, Meta(ge=0, lt=MEMBER_PAGES)]
    sequence: Counter
    issued_ms: Clock
    entries: Annotated[tuple[MemberEntry, ...], Meta(max_length=MEMBERS_A_PAGE)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.entries):
            if one.peer >= two.peer:
                raise ValueError("entries must be in ascending order of keys, each key once")


class Invitation(_Body, frozen=True, tag="p2pfleet/1/invitation"):
    """The owner's word that whoever holds the private half of ``key`` may name up to ``uses``
    peers as members. ``name`` is for people."""

    network: NetworkIdField
    owner: PeerIdField
    key: PeerIdField
    name: MemberName
    uses: Annotated[int, Meta(ge=1, le=INVITATION_USES_MAX)]
    issued_ms: Clock
    expires_ms: Clock


class Admission(_Body, frozen=True, tag="p2pfleet/1/admission"):
    """The word of an invitation's key that it is for ``peer``. ``invitation`` is the sealed
    :class:`Invitation` of that key."""

    network: NetworkIdField
    key: PeerIdField
    peer: PeerIdField
    invitation: Sealed


class Acceptance(_Body, frozen=True, tag="p2pfleet/1/acceptance"):
    """A member's word that it saw ``admission`` (a sealed :class:`Admission`) at this time by its
    clock: the first ones use an invitation up."""

    network: NetworkIdField
    member: PeerIdField
    accepted_ms: Clock
    admission: Sealed


class _Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Claim(_Entry, frozen=True, tag=1):
    """I am going to run these units: a lease that lapses by itself after the job's lease time."""

    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=4096)]


class Release(_Entry, frozen=True, tag=2):
    """I shall not run these units after all: others may take them at once."""

    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=4096)]


class VoteRef(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Points at one entry of one frame, and at one item of it (0 where an entry has no items)."""

    frame: FrameHashField
    index: Annotated[int, Meta(ge=0, lt=1024)]
    item: Annotated[int, Meta(ge=0, lt=COMMIT_ITEMS_MAX)] = 0


class RevealItem(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """One unit's output: its digest, and its size in bytes."""

    unit: UnitIndex
    attempt: Attempt
    digest: DigestField
    length: Bytes


class Reveal(_Entry, frozen=True, tag=3):
    """Votes: what the author committed to in entry ``index`` of its frame ``commit``.

    ``seed`` is what the nonces of those commitments were made from; ``items`` are the same units
    and attempts in the same order. ``seen`` are the frames (ascending, each once) whose commitments
    to these units the author held when it revealed: it counts together with them only.
    """

    commit: FrameHashField
    index: Annotated[int, Meta(ge=0, lt=1024)]
    seed: Hash
    items: Annotated[tuple[RevealItem, ...], Meta(min_length=1, max_length=COMMIT_ITEMS_MAX)]
    seen: Annotated[tuple[FrameHashField, ...], Meta(max_length=SEEN_MAX)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.seen):
            if one >= two:
                raise ValueError("frames seen must be in ascending order, each once")


class Failure(_Entry, frozen=True, tag=4):
    """The author tried ``unit`` and it cannot be run within the job's limits; says why."""

    unit: UnitIndex
    attempt: Attempt
    reason: ShortText


class CommitItem(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """A commitment to the output of one unit (``core/rules/commitment.py``)."""

    unit: UnitIndex
    attempt: Attempt
    commitment: Hash


class Commit(_Entry, frozen=True, tag=5):
    """The author has run these units. Their nonces come from a seed of this hash, which reveals
    them together. Each (unit, attempt) stands once."""

    seed_hash: Hash
    items: Annotated[tuple[CommitItem, ...], Meta(min_length=1, max_length=COMMIT_ITEMS_MAX)]


class Endorse(_Entry, frozen=True, tag=6):
    """A vote for another's digest: the author, whose own reveal for ``unit`` is ``own``, compared
    that output with its own and holds them for the same answer."""

    unit: UnitIndex
    attempt: Attempt
    own: VoteRef
    digest: DigestField


class Audit(_Entry, frozen=True, tag=7):
    """The publisher's word: it executed ``unit`` itself (or knew its answer from the beginning),
    and ``digest`` is right. Final for the unit."""

    unit: UnitIndex
    digest: DigestField


class Ringer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A unit whose answer the publisher knew when it published."""

    unit: UnitIndex
    digest: DigestField


class OpenRingers(_Entry, frozen=True, tag=8):
    """The publisher's word at the end of the job: these were the ringers that the manifest names
    by hash (``ringers_hash``)."""

    secret: Hash
    ringers: Annotated[tuple[Ringer, ...], Meta(min_length=1, max_length=RINGERS_MAX)]


class _Blobs(_Entry, frozen=True):
    digests: Annotated[tuple[DigestField, ...], Meta(min_length=1, max_length=CUSTODY_ITEMS_MAX)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.digests):
            if one >= two:
                raise ValueError("blobs must be in ascending order, each once")


class Keep(_Blobs, frozen=True, tag=9):
    """The author holds these blobs of the job durably (each named by its SHA-256), and serves them
    to whom may have them until the job ends."""


class Drop(_Blobs, frozen=True, tag=10):
    """The author holds these blobs no more."""


class Draft(_Entry, frozen=True, tag=11):
    """The tokens of the author's answer to ``unit``, for others to check. Since version 1.3, and
    only in jobs that need ``drafts`` (``protocol/generation.md``)."""

    unit: UnitIndex
    tokens: Annotated[bytes, Meta(min_length=1, max_length=DRAFT_BYTES_MAX)]


Entry = (
    Claim
    | Release
    | Reveal
    | Failure
    | Commit
    | Endorse
    | Audit
    | OpenRingers
    | Keep
    | Drop
    | Draft
)
PUBLISHER_ENTRIES = Audit | OpenRingers


class Frame(_Body, frozen=True, tag="p2pfleet/1/frame"):
    """Many entries under one signature; the unit of evidence.

    ``incarnation`` is the wall-clock millisecond at which the author's process started (never less
    than an earlier one of the same identity); ``sequence`` counts the author's frames of this job,
    shard and incarnation from 0 without a gap. Every unit that an entry names belongs to ``shard``
    (``core/rules/shards.py``), but for opened ringers.
    """

    network: NetworkIdField
    job: JobIdField
    author: PeerIdField
    incarnation: Counter
    sequence: Counter
    entries: Annotated[tuple[Entry, ...], Meta(min_length=1, max_length=1024)]
    shard: ShardIndex = 0


class Receipt(_Body, frozen=True, tag="p2pfleet/1/receipt"):
    """A publisher's word on what ``peer`` has earned in one job so far (``core/rules/credit.py``).

    Of (job, peer) a higher ``number`` replaces a lower one. ``units`` are settled units, ``work``
    their operations, ``credit`` the same with the bonus for quick answers.
    """

    network: NetworkIdField
    job: JobIdField
    publisher: PeerIdField
    peer: PeerIdField
    number: Counter
    units: Annotated[int, Meta(ge=1, le=MAX_UNITS)]
    work: Annotated[int, Meta(ge=1, le=WORK_MAX)]
    credit: Annotated[int, Meta(ge=1, le=2 * WORK_MAX)]
    issued_ms: Clock


class OwnJob(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A job that its publisher has not closed yet, and when it expires."""

    job: JobIdField
    expires_ms: Clock


class JobsRecord(_Body, frozen=True, tag="p2pfleet/1/jobs"):
    """A publisher's word on which jobs it has open, so that it finds them again whatever becomes of
    its folder. A higher ``sequence`` replaces a lower one; jobs stand in ascending order.
    """

    network: NetworkIdField
    publisher: PeerIdField
    sequence: Counter
    issued_ms: Clock
    expires_ms: Clock
    jobs: Annotated[tuple[OwnJob, ...], Meta(max_length=JOBS_RECORD_MAX)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.jobs):
            if one.job >= two.job:
                raise ValueError("jobs must be in ascending order, each once")


SignedBody = (
    Manifest
    | Closure
    | PeerRecord
    | Requirement
    | Frame
    | Snapshot
    | Receipt
    | Members
    | Invitation
    | Admission
    | Acceptance
    | JobsRecord
)


def signer_of(body: SignedBody) -> PeerId:
    """Who has to sign a body: the peer that it names."""
    match body:
        case Manifest() | Closure() | Snapshot() | Receipt() | JobsRecord():
            return body.publisher
        case PeerRecord():
            return body.peer
        case Requirement() | Members() | Invitation():
            return body.owner
        case Admission():
            return body.key
        case Acceptance():
            return body.member
        case Frame():
            return body.author


class Sealed(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A signed body, as it travels and as it is kept.

    ``signature`` is Ed25519 by ``signer`` over ``SIGNATURE_PREFIX + body``.
    """

    body: Annotated[bytes, Meta(min_length=1, max_length=MAX_FRAME_BYTES)]
    signer: PeerIdField
    signature: Annotated[bytes, Meta(min_length=64, max_length=64)]

    @property
    def hash(self) -> bytes:
        """SHA-256 of the body: the job id of a manifest, the frame hash of a frame."""
        return sha256(self.body)


def job_id(manifest: Sealed) -> JobId:
    """The id of the job that a sealed manifest asks for."""
    return JobId(manifest.hash)


def frame_hash(frame: Sealed) -> FrameHash:
    """The name of a frame in certificates."""
    return FrameHash(frame.hash)


class Certificate(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False
):
    """A closed set of votes that fulfils the job's stop rule for one digest of one unit.

    ``votes`` are reveals and endorsements for ``digest``, ``against`` those of others for anything
    else that was counted against it; ``snapshot`` names the trust snapshot that weighs them.
    ``audit`` points at the publisher's own word, where the unit rests on that. Carries no signature
    of its own: anybody can recompute it from manifest, snapshot and frames.
    """

    job: JobIdField
    unit: UnitIndex
    digest: DigestField
    snapshot: DigestField | None
    votes: Annotated[tuple[VoteRef, ...], Meta(max_length=64)]
    against: Annotated[tuple[VoteRef, ...], Meta(max_length=64)] = ()
    audit: VoteRef | None = None


# ---- stream messages -------------------------------------------------------------------------


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Hello(_Message, frozen=True, tag="hello"):
    """First message in each direction: the network, the protocol's versions, the sender's record.

    The sender speaks the major versions from ``oldest`` to ``newest``, and of the newest the minor
    version ``minor``. Up to there a greeting is the same in all versions.
    """

    network: NetworkIdField
    oldest: VersionNumber
    newest: VersionNumber
    minor: VersionNumber
    record: Sealed

    def __post_init__(self) -> None:
        if self.oldest > self.newest:
            raise ValueError("the oldest version is above the newest")


class Goodbye(_Message, frozen=True, tag="goodbye"):
    """You speak none of my major versions, which are these. The same in all versions.

    ``software`` is for people: what they would have to be like.
    """

    oldest: VersionNumber
    newest: VersionNumber
    minor: VersionNumber
    software: Annotated[str, Meta(max_length=64)]

    def __post_init__(self) -> None:
        if self.oldest > self.newest:
            raise ValueError("the oldest version is above the newest")


class Deliver(_Message, frozen=True, tag="deliver"):
    """A sealed body, the sender's or somebody else's: a manifest, closure, frame, requirement,
    snapshot, receipt, page of members, acceptance or jobs record."""

    sealed: Sealed


class JobsSummary(_Message, frozen=True, tag="jobs"):
    """I know these jobs as open and as closed; tell me what you know more.

    The answer delivers manifests of open jobs in neither list, and closures of jobs in ``open``.
    """

    open: Annotated[tuple[JobIdField, ...], Meta(max_length=512)]
    closed: Annotated[tuple[JobIdField, ...], Meta(max_length=512)]


class AuthorPosition(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Of this author and incarnation I have every frame below ``next_sequence``."""

    author: PeerIdField
    incarnation: Counter
    next_sequence: Counter


class FramesSummary(_Message, frozen=True, tag="frames"):
    """I hold these frames of one shard of this job; send me the others that you have (``whole``),
    or of those only the ones that you wrote yourself.

    ``snapshot`` is the number of the newest trust snapshot that I hold for it, -1 without one; send
    me a newer one, too. ``serving``: I take part in this shard, and want to hear what happens in
    it; without it I only keep what I have, for whoever asks. What ``direct`` ones wrote they send
    me themselves: leave it out.
    """

    job: JobIdField
    positions: Annotated[tuple[AuthorPosition, ...], Meta(max_length=1024)]
    snapshot: Annotated[int, Meta(ge=-1, lt=2**53)] = -1
    shard: ShardIndex = 0
    serving: bool = True
    whole: bool = True
    direct: Annotated[tuple[PeerIdField, ...], Meta(max_length=DIRECT_MAX)] = ()


class Follow(_Message, frozen=True, tag="follow"):
    """Send me the frames of these authors in one shard, from these positions on, as they reach you.
    It replaces my last request for the shard. Since version 1.3."""

    job: JobIdField
    shard: ShardIndex
    positions: Annotated[tuple[AuthorPosition, ...], Meta(max_length=DIRECT_MAX)]


class Sync(_Message, frozen=True, tag="sync"):
    """Answer with :class:`Synced`, so that I know when I have heard every claim that you made in
    this shard before you heard mine. Since version 1.3."""

    job: JobIdField
    shard: ShardIndex
    number: Counter


class Synced(_Message, frozen=True, tag="synced"):
    """The answer to the :class:`Sync` of this ``number``: all my claims so far are in my frames
    below ``written``; ``None`` if I do not volunteer in the shard. Since version 1.3."""

    job: JobIdField
    number: Counter
    written: AuthorPosition | None


class ShardRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What was said of a shard ``age_s`` seconds ago: how many volunteers serve it, and how many of
    its units are not decided."""

    shard: ShardIndex
    members: Annotated[int, Meta(ge=0, le=65_535)]
    open: Annotated[int, Meta(ge=0, le=MAX_UNITS)]
    age_s: Annotated[int, Meta(ge=0, le=3_600)]


class ShardsSummary(_Message, frozen=True, tag="shards"):
    """What I have heard of some shards of a job. Hearsay: it decides where a volunteer looks for
    work, and nothing else."""

    job: JobIdField
    rows: Annotated[tuple[ShardRow, ...], Meta(min_length=1, max_length=SHARD_ROWS_MAX)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.rows):
            if one.shard >= two.shard:
                raise ValueError("shards must be in ascending order, each once")


class Wanted(_Message, frozen=True, tag="wanted"):
    """From a job's publisher: by its ledger each of these units wants one more replica.

    The publisher's records decide what counts and may differ from a volunteer's; and an output that
    nobody has any more has to be made again.
    """

    job: JobIdField
    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=1024)]


class Excluded(_Message, frozen=True, tag="excluded"):
    """From a job's publisher: its own executions contradicted these peers, so their claims, votes
    and failure reports do not count in this job. Since version 1.1.

    Exclusions accumulate. They affect no other job and no reputation.
    """

    job: JobIdField
    peers: Annotated[tuple[PeerIdField, ...], Meta(min_length=1, max_length=EXCLUDED_MAX)]

    def __post_init__(self) -> None:
        for one, two in pairwise(self.peers):
            if one >= two:
                raise ValueError("peers must be in ascending order, each once")


class Leaving(_Message, frozen=True, tag="leaving"):
    """From a job's publisher: copy its inputs now, so that it can go offline. Since version 1.3."""

    job: JobIdField


class OfferWanted(_Message, frozen=True, tag="ask"):
    """From a publisher: answer with an :class:`Offer`. Since version 1.2."""


class Offer(_Message, frozen=True, tag="offer"):
    """What the sender runs: units up to ``limits``, of jobs whose needs it ``accepts``.
    ``available`` says whether it would start a unit of the receiver now, and never why not.
    Since version 1.2.

    An offer only explains and estimates. It affects no vote, claim or reputation.
    """

    limits: Limits
    accepts: Annotated[tuple[Need, ...], Meta(max_length=NEEDS_MAX)]
    available: bool


class Spent(_Message, frozen=True, tag="spent"):
    """To a job's publisher, once the job is over: about so much energy my part of it took
    (``rules/spending.py``). ``measured``: all of it was measured; else at least a part is an
    estimate."""

    job: JobIdField
    step: Annotated[int, Meta(ge=0, lt=SPENT_STEPS)]
    measured: bool


class KeysWanted(_Message, frozen=True, tag="unlock"):
    """To the publisher of a private job: I have a claim on these units; give me their keys, in a
    box for the X25519 key ``recipient``."""

    job: JobIdField
    recipient: Hash
    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=KEYS_MAX)]


class UnitKeys(_Message, frozen=True, tag="keys"):
    """The answer: the keys of these units, in their order, in a sealed box."""

    job: JobIdField
    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=KEYS_MAX)]
    box: Annotated[bytes, Meta(min_length=80, max_length=48 + 32 * KEYS_MAX)]


class Entrust(_Message, frozen=True, tag="entrust"):
    """To the delegate of a private job: here is the job's secret, in a sealed box for your
    identity; I know the first ``rows`` of those to whom you gave keys, tell me of the next."""

    job: JobIdField
    box: Annotated[bytes, Meta(min_length=112, max_length=112)]
    rows: Counter


class Reader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Somebody was given the key of a unit."""

    unit: UnitIndex
    peer: PeerIdField


class Entrusted(_Message, frozen=True, tag="entrusted"):
    """The answer. ``kept``: the secret is durably here, and of ``total`` readers these are those
    from the ``first`` on. Else the delegate has no secret of this job: its owner did not allow the
    publisher by name (``stranger``), it serves too many jobs (``full``), or does not run the job
    (``unable``)."""

    job: JobIdField
    answer: Literal["kept", "stranger", "full", "unable"]
    first: Counter
    total: Counter
    readers: Annotated[tuple[Reader, ...], Meta(max_length=READERS_MAX)]


class Proof(_Message, frozen=True, tag="proof"):
    """Two frames of one author which prove that it broke the protocol (``rules/evidence.py``)."""

    first: Sealed
    second: Sealed


class RosterSummary(_Message, frozen=True, tag="roster"):
    """I hold these pages of the list of members, and these acceptances; send me what I lack.

    By page: the lowest sequence that is news (0: none is held), and the hash over the acceptances
    of the peers of that page (:func:`p2pfleet.core.rules.closed.acceptances_hash`).
    """

    pages: Annotated[tuple[Counter, ...], Meta(min_length=MEMBER_PAGES, max_length=MEMBER_PAGES)]
    accepted: Annotated[tuple[Hash, ...], Meta(min_length=MEMBER_PAGES, max_length=MEMBER_PAGES)]


Message = (
    Hello
    | Goodbye
    | Deliver
    | JobsSummary
    | FramesSummary
    | Follow
    | Sync
    | Synced
    | Wanted
    | Excluded
    | Leaving
    | OfferWanted
    | Offer
    | Spent
    | Proof
    | RosterSummary
    | ShardsSummary
    | KeysWanted
    | UnitKeys
    | Entrust
    | Entrusted
)
