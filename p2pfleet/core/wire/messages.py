"""Message types.

A *signed body* starts with a tag for its domain, version and type, and names its network and job,
so its signature cannot be reused elsewhere. It is wrapped in :class:`Sealed`, whose signature
covers the bytes as sent. A *stream message* passes between two connected peers, and the connection
authenticates its sender.
"""

from typing import Annotated, Literal

from msgspec import Meta

from p2pfleet.core.model.amounts import Size
from p2pfleet.core.model.capability import Capability, RuntimeVersion, Version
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
    check_ascending,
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
from p2pfleet.core.model.labels import LINE, LINES, PURPOSE_MAX, Labels
from p2pfleet.core.model.needs import NEEDS_MAX, Need
from p2pfleet.core.model.network import MEMBER_PAGES, MEMBERS_A_PAGE
from p2pfleet.core.model.packed import Packed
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

DISPLAY_NAME_MAX = 40
DisplayName = Annotated[str, Meta(max_length=DISPLAY_NAME_MAX, pattern=LINE)]

PROJECT_NAME_MAX = 80
ABOUT_MAX = 4000
CONTACT_MAX = 200
PAGE_MAX = 200
PUBLISHERS_MAX = 64
PROJECT_ADDRESSES_MAX = 16
BANS_MAX = 500
BANNED_VISITORS_MAX = 384
BLOCKS_MAX = 256
BLOCK_KEYS_MAX = 128
SKIPPED_MAX = 64
VERSIONS_MAX = 64
Block = Annotated[str, Meta(max_length=24, pattern=r"^[0-9a-z.:/]+\Z")]
REPLACEMENTS_MAX = 8
KEY_CHANGES_MAX = 2 * REPLACEMENTS_MAX + 2  # around an appointment and a recovery
REVOKED_MAX = 32
SEQUENCE_MAX = 2**53 - 1
# Without characters that a shell or a page would interpret, since links are pasted into both.
PAGE = r"^https?://([A-Za-z0-9.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?(/[A-Za-z0-9._~%+@=,:-]+)*\Z"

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
RESULTS_KEPT_MS = 180 * 24 * 3600 * 1000
EXCLUDED_MAX = 1024
KEYS_MAX = 256
READERS_MAX = 256
WORK_MAX = 2**62 - 1
OPEN_PARTS_MAX = 32
SHARES_MAX = 512
STATEMENTS_MAX = 64
AMOUNTS_MAX = 32
Kind = Annotated[str, Meta(max_length=16, pattern=r"^[a-z]+\Z")]


class Manifest(Packed, frozen=True, tag="p2pfleet/1/manifest"):
    """A job as its publisher signed it. The job's id is the SHA-256 of this body's bytes.

    Timestamps are the publisher's wall clock, in milliseconds since 1970. ``total_bytes`` is the
    size of all inputs. ``work`` is the operations per unit, counted from the model's graph, on
    which credit is based.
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

    @property
    def last_ms(self) -> int:
        """The time after which nobody has to store anything of the job."""
        return self.expires_ms


class KeptManifest(Manifest, frozen=True, tag="p2pfleet/1/kept-manifest"):
    """A Manifest whose expiry ends only the work: the results stay until ``last_ms``."""

    @property
    def last_ms(self) -> int:
        return self.issued_ms + RESULTS_KEPT_MS


AnyManifest = Manifest | KeptManifest


class Closure(Packed, frozen=True, tag="p2pfleet/1/closure"):
    """The publisher's statement that a job needs no more work: it is completed or cancelled."""

    network: NetworkIdField
    job: JobIdField
    publisher: PeerIdField
    completed: bool
    issued_ms: Clock


class PeerRecord(Packed, frozen=True, tag="p2pfleet/1/peer"):
    """A node's self-description. A higher ``sequence`` replaces a lower one."""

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


class Requirement(Packed, frozen=True, tag="p2pfleet/1/requirement"):
    """The network owner's minimum ``onnxruntime`` for its jobs. Higher ``sequence`` wins."""

    network: NetworkIdField
    owner: PeerIdField
    sequence: Counter
    issued_ms: Clock
    onnxruntime: Version


class Description(Packed, frozen=True, tag="p2pfleet/1/description"):
    """The owner's description of a project. A higher ``sequence`` wins.

    Volunteers run the jobs of ``publishers``, and find the network at ``addresses``. ``page`` is
    the URL of the public page. A job's model is at most ``download_mb`` MiB, and a unit needs at
    most ``memory_mb`` MiB; 0 means that the project does not say.
    """

    network: NetworkIdField
    owner: PeerIdField
    sequence: Counter
    issued_ms: Clock
    name: Annotated[str, Meta(min_length=1, max_length=PROJECT_NAME_MAX, pattern=LINE)]
    purpose: Annotated[str, Meta(max_length=ABOUT_MAX, pattern=LINES)]
    contact: Annotated[str, Meta(max_length=CONTACT_MAX, pattern=LINE)]
    publishers: Annotated[tuple[PeerIdField, ...], Meta(min_length=1, max_length=PUBLISHERS_MAX)]
    addresses: Annotated[
        tuple[Annotated[str, Meta(max_length=200, pattern=r"^/[!-~]+\Z")], ...],
        Meta(max_length=PROJECT_ADDRESSES_MAX),
    ]
    page: Annotated[str, Meta(max_length=PAGE_MAX, pattern=PAGE)]
    download_mb: Annotated[int, Meta(ge=0, le=2**20)]
    memory_mb: Annotated[int, Meta(ge=0, le=2**20)]

    def __post_init__(self) -> None:
        check_ascending(self.publishers, "publishers")


class KeyChange(Packed, frozen=True, tag="p2pfleet/1/key-change"):
    """A step from a project's first key to its current one.

    With ``replace`` the owner hands the project to ``key``, and with ``appoint`` it makes ``key``
    the recovery key. With ``recover`` the recovery key hands the project to ``key``. Only that kind
    has a ``sequence``, of which the higher wins, and names the ``revoked`` keys of earlier chains.
    """

    network: NetworkIdField
    signer: PeerIdField
    kind: Literal["replace", "appoint", "recover"]
    key: PeerIdField
    issued_ms: Clock
    sequence: Counter = 0
    revoked: Annotated[tuple[PeerIdField, ...], Meta(max_length=REVOKED_MAX)] = ()

    def __post_init__(self) -> None:
        recovery = self.kind == "recover"
        if recovery != bool(self.sequence) or (self.revoked and not recovery):
            raise ValueError("a recovery needs a sequence; no other change has one or revokes keys")


class BanList(Packed, frozen=True, tag="p2pfleet/1/bans"):
    """The owner's bans, for hosts and publishers. A higher ``sequence`` wins.

    ``visitors`` are keys that tabs of the banned address ``blocks`` have had.
    """

    network: NetworkIdField
    owner: PeerIdField
    sequence: Counter
    volunteers: Annotated[tuple[PeerIdField, ...], Meta(max_length=BANS_MAX)]
    visitors: Annotated[tuple[PeerIdField, ...], Meta(max_length=BANNED_VISITORS_MAX)]
    blocks: Annotated[tuple[Block, ...], Meta(max_length=BANS_MAX)]


class Visitor(Packed, frozen=True, tag="p2pfleet/1/visitor"):
    """``peer`` is a browser tab for which ``gateway`` signs in ``job``."""

    network: NetworkIdField
    job: JobIdField
    peer: PeerIdField
    gateway: PeerIdField


class BlockVisitor(Visitor, frozen=True, tag="p2pfleet/1/block-visitor"):
    """A Visitor with a label that the visitors of one address block share."""

    block: Annotated[bytes, Meta(min_length=8, max_length=8)]


class PeerChecks(Packed, frozen=True):
    """How many checks a peer has passed (k of the credibility rule)."""

    peer: PeerIdField
    checks: Annotated[int, Meta(ge=1, le=1_000_000)]


class Snapshot(Packed, frozen=True, tag="p2pfleet/1/snapshot"):
    """A publisher's table of passed checks for one model class, used to weigh votes.

    It is named by the SHA-256 of its bytes, and a higher ``number`` replaces a lower one. A peer
    that it does not list is a newcomer.
    """

    network: NetworkIdField
    publisher: PeerIdField
    model_class: Annotated[str, Meta(min_length=1, max_length=64)]
    number: Counter
    issued_ms: Clock
    records: Annotated[tuple[PeerChecks, ...], Meta(max_length=SNAPSHOT_PEERS_MAX)]

    def __post_init__(self) -> None:
        check_ascending((each.peer for each in self.records), "records", by="key")


class MemberEntry(Packed, frozen=True):
    """A closed network's member or, if not ``admitted``, a removed peer or revoked invitation."""

    peer: PeerIdField
    name: MemberName
    admitted: bool


class Members(Packed, frozen=True, tag="p2pfleet/1/members"):
    """One page of a closed network's membership list. A higher ``sequence`` replaces a lower one.

    A key's page is its highest four bits.
    """

    network: NetworkIdField
    owner: PeerIdField
    page: Annotated[int, Meta(ge=0, lt=MEMBER_PAGES)]
    sequence: Counter
    issued_ms: Clock
    entries: Annotated[tuple[MemberEntry, ...], Meta(max_length=MEMBERS_A_PAGE)]

    def __post_init__(self) -> None:
        check_ascending((each.peer for each in self.entries), "entries", by="key")


class Invitation(Packed, frozen=True, tag="p2pfleet/1/invitation"):
    """The owner's permission for the holder of ``key`` to admit up to ``uses`` peers."""

    network: NetworkIdField
    owner: PeerIdField
    key: PeerIdField
    name: MemberName
    uses: Annotated[int, Meta(ge=1, le=INVITATION_USES_MAX)]
    issued_ms: Clock
    expires_ms: Clock


class Admission(Packed, frozen=True, tag="p2pfleet/1/admission"):
    """The admission of ``peer``, signed by the ``key`` of the enclosed :class:`Invitation`."""

    network: NetworkIdField
    key: PeerIdField
    peer: PeerIdField
    invitation: Sealed


class Acceptance(Packed, frozen=True, tag="p2pfleet/1/acceptance"):
    """A member's timestamp on an :class:`Admission`. The earliest ones use up the invitation."""

    network: NetworkIdField
    member: PeerIdField
    accepted_ms: Clock
    admission: Sealed


class Claim(Packed, frozen=True, tag=1):
    """The author will execute these units. The lease lapses after the job's ``lease_ms``."""

    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=4096)]


class Release(Packed, frozen=True, tag=2):
    """The author withdraws its claims, so that others may take these units at once."""

    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=4096)]


class VoteRef(Packed, frozen=True, gc=False):
    """A pointer to one entry of a frame, and to one item of it (0 if the entry has no items)."""

    frame: FrameHashField
    index: Annotated[int, Meta(ge=0, lt=1024)]
    item: Annotated[int, Meta(ge=0, lt=COMMIT_ITEMS_MAX)] = 0


class RevealItem(Packed, frozen=True, gc=False):
    """One unit's output: its digest, and its size in bytes."""

    unit: UnitIndex
    attempt: Attempt
    digest: DigestField
    length: Bytes


class Reveal(Packed, frozen=True, tag=3):
    """Votes: opens the Commit in entry ``index`` of the author's frame ``commit``.

    ``seed`` yields the nonces, and ``items`` has the Commit's units and attempts in the same order.
    ``seen`` are the frames whose commitments to these units the author held when it revealed;
    within an attempt, its votes count together only with those.
    """

    commit: FrameHashField
    index: Annotated[int, Meta(ge=0, lt=1024)]
    seed: Hash
    items: Annotated[tuple[RevealItem, ...], Meta(min_length=1, max_length=COMMIT_ITEMS_MAX)]
    seen: Annotated[tuple[FrameHashField, ...], Meta(max_length=SEEN_MAX)]

    def __post_init__(self) -> None:
        check_ascending(self.seen, "frames seen")


class Failure(Packed, frozen=True, tag=4):
    """The author's report that ``unit`` cannot be executed within the job's limits."""

    unit: UnitIndex
    attempt: Attempt
    reason: ShortText


class CommitItem(Packed, frozen=True, gc=False):
    """A commitment to the output of one unit (``core/rules/commitment.py``)."""

    unit: UnitIndex
    attempt: Attempt
    commitment: Hash


class Commit(Packed, frozen=True, tag=5):
    """Commitments to outputs, one per (unit, attempt). One seed of this hash opens them all."""

    seed_hash: Hash
    items: Annotated[tuple[CommitItem, ...], Meta(min_length=1, max_length=COMMIT_ITEMS_MAX)]


class Endorse(Packed, frozen=True, tag=6):
    """A vote for a peer's ``digest``, within tolerance of the author's reveal ``own``."""

    unit: UnitIndex
    attempt: Attempt
    own: VoteRef
    digest: DigestField


class Audit(Packed, frozen=True, tag=7):
    """The publisher's final statement, from its own execution, that ``digest`` is correct."""

    unit: UnitIndex
    digest: DigestField


class Ringer(Packed, frozen=True):
    """A unit whose answer the publisher computed before publishing the job."""

    unit: UnitIndex
    digest: DigestField


class OpenRingers(Packed, frozen=True, tag=8):
    """The publisher's disclosure, at the job's end, of the ringers behind the manifest's hash."""

    secret: Hash
    ringers: Annotated[tuple[Ringer, ...], Meta(min_length=1, max_length=RINGERS_MAX)]


class _Blobs(Packed, frozen=True):
    digests: Annotated[tuple[DigestField, ...], Meta(min_length=1, max_length=CUSTODY_ITEMS_MAX)]

    def __post_init__(self) -> None:
        check_ascending(self.digests, "blobs")


class Keep(_Blobs, frozen=True, tag=9):
    """The author stores these blobs (by SHA-256) and serves entitled peers until the job ends."""


class Drop(_Blobs, frozen=True, tag=10):
    """The author no longer stores these blobs."""


class Draft(Packed, frozen=True, tag=11):
    """The tokens of the author's answer to ``unit``, for others to check. It
    occurs only in jobs that need ``drafts`` (``protocol/generation.md``)."""

    unit: UnitIndex
    tokens: Annotated[bytes, Meta(min_length=1, max_length=DRAFT_BYTES_MAX)]


class Read(Packed, frozen=True, tag=12):
    """A claim without a lease: the author starts these units early, and keeps nobody off them."""

    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=4096)]


class Gave(Packed, frozen=True, tag=13):
    """The author served ``peer`` these blobs as a keeper, and these units' inputs as a proxy."""

    peer: PeerIdField
    digests: Annotated[tuple[DigestField, ...], Meta(max_length=CUSTODY_ITEMS_MAX)]
    units: Annotated[tuple[UnitIndex, ...], Meta(max_length=4096)]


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
    | Read
    | Gave
)
PUBLISHER_ENTRIES = Audit | OpenRingers


class Frame(Packed, frozen=True, tag="p2pfleet/1/frame"):
    """A signed, numbered batch of one author's entries; the unit of evidence.

    ``incarnation`` is the wall clock in ms near which the author's process started, and never
    decreases. ``sequence`` counts from 0 without gaps per job, shard and incarnation. All units
    named belong to ``shard``, except in OpenRingers.
    """

    network: NetworkIdField
    job: JobIdField
    author: PeerIdField
    incarnation: Counter
    sequence: Counter
    entries: Annotated[tuple[Entry, ...], Meta(min_length=1, max_length=1024)]
    shard: ShardIndex = 0


class Receipt(Packed, frozen=True, tag="p2pfleet/1/receipt"):
    """A publisher's statement of what ``peer`` has earned in one job so far (``rules/credit.py``).

    A higher ``number`` replaces a lower one. ``units`` counts settled units, ``work`` their
    operations, and ``credit`` adds the bonus for quick answers.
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


class OpenPart(Packed, frozen=True):
    """An open job of a task: the amount that it holds, and how much of that has a result."""

    job: JobIdField
    total: Counter
    done: Counter


class TaskFigures(Packed, frozen=True):
    """A job with all its parts and retries, in amounts of one ``kind`` (``model/amounts.py``).

    An ``ended`` task was cancelled or interrupted, or has expired.
    """

    task: JobIdField
    name: Name
    purpose: Annotated[str, Meta(max_length=PURPOSE_MAX, pattern=LINE)]
    started_ms: Clock
    expires_ms: Clock
    state: Literal["active", "completed", "ended"]
    kind: Kind
    total: Counter
    size: Size
    done: Counter
    open: Annotated[tuple[OpenPart, ...], Meta(max_length=OPEN_PARTS_MAX)]


class PeerShare(Packed, frozen=True):
    """The amount and the operations for which ``peer`` has earned credit in a task."""

    peer: PeerIdField
    amount: Counter
    work: Annotated[int, Meta(ge=0, le=WORK_MAX)]


class WorkStatement(Packed, frozen=True, tag="p2pfleet/1/work"):
    """A publisher's figures of one public task, for the project's page.

    ``sequence`` rises over all its statements, and a higher one replaces a lower one of the task.
    ``settled`` counts each final result once, without those of other tasks. ``shares`` are those
    with the most work among the ``helpers``.
    """

    network: NetworkIdField
    publisher: PeerIdField
    sequence: Counter
    figures: TaskFigures
    settled: Counter
    helpers: Counter
    shares: Annotated[tuple[PeerShare, ...], Meta(max_length=SHARES_MAX)]

    def __post_init__(self) -> None:
        check_ascending((each.peer for each in self.shares), "shares", by="key")


class OwnJob(Packed, frozen=True):
    """A job that its publisher has not closed yet, and when it expires."""

    job: JobIdField
    expires_ms: Clock


class JobsRecord(Packed, frozen=True, tag="p2pfleet/1/jobs"):
    """A publisher's open jobs, for recovery after data loss. A higher ``sequence`` wins."""

    network: NetworkIdField
    publisher: PeerIdField
    sequence: Counter
    issued_ms: Clock
    expires_ms: Clock
    jobs: Annotated[tuple[OwnJob, ...], Meta(max_length=JOBS_RECORD_MAX)]

    def __post_init__(self) -> None:
        check_ascending((each.job for each in self.jobs), "jobs")


SignedBody = (
    Manifest
    | KeptManifest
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
    | Description
    | KeyChange
    | Visitor
    | BlockVisitor
    | BanList
    | WorkStatement
)


def signer_of(body: SignedBody) -> PeerId:
    """Return the peer that must have signed ``body``."""
    match body:
        case Manifest() | Closure() | Snapshot() | Receipt() | JobsRecord() | WorkStatement():
            return body.publisher
        case PeerRecord() | Visitor():
            return body.peer
        case Requirement() | Description() | Members() | Invitation() | BanList():
            return body.owner
        case KeyChange():
            return body.signer
        case Admission():
            return body.key
        case Acceptance():
            return body.member
        case Frame():
            return body.author


class Sealed(Packed, frozen=True):
    """A signed body as sent and stored. ``signature`` is Ed25519 of ``SIGNATURE_PREFIX + body``."""

    body: Annotated[bytes, Meta(min_length=1, max_length=MAX_FRAME_BYTES)]
    signer: PeerIdField
    signature: Annotated[bytes, Meta(min_length=64, max_length=64)]

    @property
    def hash(self) -> bytes:
        """SHA-256 of the body: the job id of a manifest, the frame hash of a frame."""
        return sha256(self.body)


def job_id(manifest: Sealed) -> JobId:
    return JobId(manifest.hash)


def frame_hash(frame: Sealed) -> FrameHash:
    return FrameHash(frame.hash)


class Certificate(Packed, frozen=True, gc=False):
    """Pointers to a closed set of votes that satisfies the stop rule for one digest of one unit.

    ``against`` are the opposing votes that were counted, ``snapshot`` names the trust snapshot that
    weighs them all, and ``audit`` is the publisher's Audit entry if the unit rests on one. It is
    unsigned: anybody can recompute it from the manifest, the snapshot and the frames.
    """

    job: JobIdField
    unit: UnitIndex
    digest: DigestField
    snapshot: DigestField | None
    votes: Annotated[tuple[VoteRef, ...], Meta(max_length=64)]
    against: Annotated[tuple[VoteRef, ...], Meta(max_length=64)] = ()
    audit: VoteRef | None = None


# ---- stream messages -------------------------------------------------------------------------


class Hello(Packed, frozen=True, tag="hello"):
    """The first message in each direction. Its fields up to ``minor`` are the same in all versions.

    The sender speaks the major versions ``oldest`` to ``newest``; ``minor`` belongs to the newest.
    """

    network: NetworkIdField
    oldest: VersionNumber
    newest: VersionNumber
    minor: VersionNumber
    record: Sealed

    def __post_init__(self) -> None:
        if self.oldest > self.newest:
            raise ValueError("the oldest version is above the newest")


class Goodbye(Packed, frozen=True, tag="goodbye"):
    """The reply to a peer with no version in common. All versions share its format."""

    oldest: VersionNumber
    newest: VersionNumber
    minor: VersionNumber
    software: Annotated[str, Meta(max_length=64)]

    def __post_init__(self) -> None:
        if self.oldest > self.newest:
            raise ValueError("the oldest version is above the newest")


class Deliver(Packed, frozen=True, tag="deliver"):
    """Carries a signed body, the sender's own or a forwarded one."""

    sealed: Sealed


class JobsSummary(Packed, frozen=True, tag="jobs"):
    """The jobs that the sender knows as open and as closed.

    The receiver delivers the manifests of open jobs in neither list, and closures for ``open``.
    """

    open: Annotated[tuple[JobIdField, ...], Meta(max_length=512)]
    closed: Annotated[tuple[JobIdField, ...], Meta(max_length=512)]


class AuthorPosition(Packed, frozen=True):
    """The sender holds every frame of this author and incarnation below ``next_sequence``."""

    author: PeerIdField
    incarnation: Counter
    next_sequence: Counter


class FramesSummary(Packed, frozen=True, tag="frames"):
    """The sender's frames of one shard. It asks for all others (``whole``) or the receiver's own.

    It also asks for a trust snapshot newer than number ``snapshot`` (-1: it has none). A
    ``serving`` sender is a member of the shard and wants new frames; any other is only a holder.
    Authors in ``direct`` send it their frames themselves, so the receiver omits them.
    """

    job: JobIdField
    positions: Annotated[tuple[AuthorPosition, ...], Meta(max_length=1024)]
    snapshot: Annotated[int, Meta(ge=-1, lt=2**53)] = -1
    shard: ShardIndex = 0
    serving: bool = True
    whole: bool = True
    direct: Annotated[tuple[PeerIdField, ...], Meta(max_length=DIRECT_MAX)] = ()


class Follow(Packed, frozen=True, tag="follow"):
    """Ask for these authors' frames to be relayed, replacing the last request for the shard."""

    job: JobIdField
    shard: ShardIndex
    positions: Annotated[tuple[AuthorPosition, ...], Meta(max_length=DIRECT_MAX)]


class Sync(Packed, frozen=True, tag="sync"):
    """Ask for a :class:`Synced`, to learn when all the receiver's earlier claims have arrived."""

    job: JobIdField
    shard: ShardIndex
    number: Counter


class Synced(Packed, frozen=True, tag="synced"):
    """The answer to :class:`Sync` ``number``: the sender's claims so far lie below ``written``.
    That is ``None`` if it does not volunteer in the shard.
    """

    job: JobIdField
    number: Counter
    written: AuthorPosition | None


class ShardRow(Packed, frozen=True):
    """A shard's volunteers and undecided units, as reported ``age_s`` seconds ago."""

    shard: ShardIndex
    members: Annotated[int, Meta(ge=0, le=65_535)]
    open: Annotated[int, Meta(ge=0, le=MAX_UNITS)]
    age_s: Annotated[int, Meta(ge=0, le=3_600)]


class ShardsSummary(Packed, frozen=True, tag="shards"):
    """Unverified reports on some shards. They only guide where a volunteer looks for work."""

    job: JobIdField
    rows: Annotated[tuple[ShardRow, ...], Meta(min_length=1, max_length=SHARD_ROWS_MAX)]

    def __post_init__(self) -> None:
        check_ascending((each.shard for each in self.rows), "shards")


class Wanted(Packed, frozen=True, tag="wanted"):
    """From a job's publisher: each of these units needs one more replica.

    The publisher may count other votes than a volunteer does, or an output may be lost.
    """

    job: JobIdField
    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=1024)]


class Excluded(Packed, frozen=True, tag="excluded"):
    """From a job's publisher: its own executions contradicted these peers, so their claims, votes
    and failure reports do not count in this job.

    Exclusions accumulate. They affect no other job and no reputation.
    """

    job: JobIdField
    peers: Annotated[tuple[PeerIdField, ...], Meta(min_length=1, max_length=EXCLUDED_MAX)]

    def __post_init__(self) -> None:
        check_ascending(self.peers, "peers")


class Banned(Packed, frozen=True, tag="banned"):
    """From a job's publisher: all peers that its user has banned. They are excluded from the job
    until a later list omits them.
    """

    job: JobIdField
    peers: Annotated[tuple[PeerIdField, ...], Meta(max_length=EXCLUDED_MAX)]

    def __post_init__(self) -> None:
        check_ascending(self.peers, "peers")


class Leaving(Packed, frozen=True, tag="leaving"):
    """From a job's publisher: copy its inputs now, so that it can go offline."""

    job: JobIdField


class Halt(Packed, frozen=True, tag="halt"):
    """From a job's publisher or a host: start no more units, and keep the results until the
    closure."""

    job: JobIdField


class OfferWanted(Packed, frozen=True, tag="ask"):
    """From a publisher: answer with an :class:`Offer`."""


class Offer(Packed, frozen=True, tag="offer"):
    """What the sender runs: units up to ``limits``, of jobs whose needs it ``accepts``.
    ``available`` says whether it would start a unit of the receiver now, and never why not.

    An offer serves to plan, estimate and explain a job. It affects no vote, claim or reputation.
    """

    limits: Limits
    accepts: Annotated[tuple[Need, ...], Meta(max_length=NEEDS_MAX)]
    available: bool


class Skipped(Packed, frozen=True):
    """An open job that a gateway's tabs do not compute, and why."""

    job: JobIdField
    reason: Annotated[str, Meta(max_length=200, pattern=LINE)]


class TabsOffer(Packed, frozen=True, tag="tabs"):
    """A gateway's answer to :class:`OfferWanted`: its ready ``tabs``, the most memory and download
    that one of them allows, and the receiver's jobs that they skip.

    With no tabs, ``skipped`` has the jobs that the sender itself cannot compute.
    """

    tabs: Annotated[int, Meta(ge=0, le=65_535)]
    memory_bytes: Counter
    download_bytes: Counter
    skipped: Annotated[tuple[Skipped, ...], Meta(max_length=SKIPPED_MAX)]


class BlockTabs(Packed, frozen=True):
    """An address block's connected tabs at a host, and the keys of these and of recent ones."""

    block: Block
    tabs: Annotated[int, Meta(ge=0, le=65_535)]
    keys: Annotated[tuple[PeerIdField, ...], Meta(max_length=BLOCK_KEYS_MAX)]


class Blocks(Packed, frozen=True, tag="blocks"):
    """From a host to the project's owner: where its visitors come from."""

    blocks: Annotated[tuple[BlockTabs, ...], Meta(max_length=BLOCKS_MAX)]


class KeptBans(Packed, frozen=True, tag="kept-bans"):
    """To the owner: an earlier key's list that reached a host ``before_ms``."""

    before_ms: Annotated[int, Meta(ge=1, lt=2**53)]
    bans: Sealed


class HostedJob(Packed, frozen=True):
    """A job's ``open`` units at a host. With 0, the host also has all certified outputs."""

    job: JobIdField
    open: Annotated[int, Meta(ge=0, le=MAX_UNITS)]


class HostHealth(Packed, frozen=True):
    """A host's disk, the end of its certificate or 0, and why its ``renewal`` fails, if it does."""

    disk: Literal["ok", "low", "full"]
    free_bytes: Counter
    quota_percent: Annotated[int, Meta(ge=0, le=100)]
    certificate_ms: Clock
    renewal: Annotated[str, Meta(max_length=200, pattern=LINE)]


class HostState(Packed, frozen=True, tag="host"):
    """From a host: its room for further blobs, its volunteers and its jobs."""

    room_bytes: Counter
    volunteers: Annotated[int, Meta(ge=0, le=65_535)]
    jobs: Annotated[tuple[HostedJob, ...], Meta(max_length=512)]
    health: HostHealth | None


class VersionCount(Packed, frozen=True):
    """The number of a host's volunteers that have these versions."""

    release: Annotated[str, Meta(max_length=32)]
    onnxruntime: RuntimeVersion
    volunteers: Annotated[int, Meta(ge=0, le=65_535)]


class Places(Packed, frozen=True, tag="places"):
    """From a host: its places, and the volunteers at all hosts."""

    places: Annotated[int, Meta(ge=0, le=65_535)]
    taken: Annotated[int, Meta(ge=0, le=65_535)]
    waiting: Annotated[int, Meta(ge=0, le=65_535)]
    waiting_at_addresses: Annotated[int, Meta(ge=0, le=65_535)]
    volunteers: Annotated[int, Meta(ge=0, le=65_535)]
    spread: bool
    marks: Annotated[bytes, Meta(max_length=16_384)]
    versions: Annotated[tuple[VersionCount, ...], Meta(max_length=VERSIONS_MAX)] = ()
    tab_engine: RuntimeVersion = ""


class Spent(Packed, frozen=True, tag="spent"):
    """To an ended job's publisher: the sender's rough energy use (``rules/spending.py``).
    ``measured`` is false if any part is an estimate.
    """

    job: JobIdField
    step: Annotated[int, Meta(ge=0, lt=SPENT_STEPS)]
    measured: bool


class Named(Packed, frozen=True, tag="name"):
    """To a project's owner, publishers and hosts: the name that the sender wants shown in public.
    An empty one withdraws it.
    """

    name: DisplayName


class NameDropped(Packed, frozen=True, tag="unnamed"):
    """The answer to an empty :class:`Named`: no name of the receiver is kept."""


class MachineNamed(Packed, frozen=True, tag="hostname"):
    """To a closed network's owner: a worker's host name, not for the public."""

    name: DisplayName


class Statements(Packed, frozen=True, tag="statements"):
    """To a project's owner and hosts: the sender's next WorkStatements above the sequence
    ``after``, in order. Without any, it only asks for a StatementsHeld.
    """

    after: Counter
    statements: Annotated[tuple[Sealed, ...], Meta(max_length=STATEMENTS_MAX)]


class StatementsHeld(Packed, frozen=True, tag="held"):
    """The answer to :class:`Statements`: all up to ``sequence`` are stored."""

    sequence: Counter


class TaskProgress(Packed, frozen=True, tag="progress"):
    """From a publisher: how far one of its tasks is."""

    figures: TaskFigures


class JobAmount(Packed, frozen=True):
    """The ``amount`` in the ``units`` for which a peer has earned credit in a job of ``task``."""

    job: JobIdField
    task: JobIdField
    kind: Kind
    units: Annotated[int, Meta(ge=1, le=MAX_UNITS)]
    amount: Counter


class Amounts(Packed, frozen=True, tag="amounts"):
    """From a publisher: what the receiver's receipts stand for."""

    jobs: Annotated[tuple[JobAmount, ...], Meta(min_length=1, max_length=AMOUNTS_MAX)]


class Succession(Packed, frozen=True, tag="succession"):
    """A project's key changes, and a description by the key that they end in.

    ``parting`` is sent as nil, and ignored.
    """

    changes: Annotated[tuple[Sealed, ...], Meta(min_length=1, max_length=KEY_CHANGES_MAX)]
    description: Sealed
    parting: Sealed | None


class KeysWanted(Packed, frozen=True, tag="unlock"):
    """Ask for the keys of claimed private units, encrypted for the X25519 key ``recipient``."""

    job: JobIdField
    recipient: Hash
    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=KEYS_MAX)]


class UnitKeys(Packed, frozen=True, tag="keys"):
    """The answer to KeysWanted: the keys in the order of ``units``, encrypted in ``box``."""

    job: JobIdField
    units: Annotated[tuple[UnitIndex, ...], Meta(min_length=1, max_length=KEYS_MAX)]
    box: Annotated[bytes, Meta(min_length=80, max_length=48 + 32 * KEYS_MAX)]


class Entrust(Packed, frozen=True, tag="entrust"):
    """To a delegate: the job's secret, encrypted for it. Asks for the readers after ``rows``."""

    job: JobIdField
    box: Annotated[bytes, Meta(min_length=112, max_length=112)]
    rows: Counter


class Reader(Packed, frozen=True):
    """A peer that was given a unit's key."""

    unit: UnitIndex
    peer: PeerIdField


class Entrusted(Packed, frozen=True, tag="entrusted"):
    """The answer to :class:`Entrust`, with the readers from number ``first`` on, out of ``total``.

    ``kept``: the secret is durably stored. Otherwise the delegate's owner has not allowed the
    publisher by name (``stranger``), it has too many jobs (``full``), or it does not run this one
    (``unable``).
    """

    job: JobIdField
    answer: Literal["kept", "stranger", "full", "unable"]
    first: Counter
    total: Counter
    readers: Annotated[tuple[Reader, ...], Meta(max_length=READERS_MAX)]


class Proof(Packed, frozen=True, tag="proof"):
    """Two frames of one author which prove that it broke the protocol (``rules/evidence.py``)."""

    first: Sealed
    second: Sealed


class RosterSummary(Packed, frozen=True, tag="roster"):
    """The membership pages and acceptances that the sender holds; it asks for the rest.

    Per page, ``pages`` is the lowest sequence that would be new (0: it has none), and ``accepted``
    is ``rules.closed.acceptances_hash`` of the page's peers.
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
    | Banned
    | Leaving
    | Halt
    | OfferWanted
    | Offer
    | TabsOffer
    | Blocks
    | HostState
    | Places
    | Spent
    | Named
    | NameDropped
    | MachineNamed
    | KeptBans
    | Statements
    | StatementsHeld
    | TaskProgress
    | Amounts
    | Proof
    | RosterSummary
    | ShardsSummary
    | KeysWanted
    | UnitKeys
    | Entrust
    | Entrusted
    | Succession
)
