"""Events: the inputs of the core. The runtime has validated each of them."""

import msgspec

from p2pfleet.core.effects import Earning, KeyGiven, OwnSeed, RecordRow, ReputationUpdate, UnitRow
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.core.model.job import PLAIN, BlobRef, Limits, RunOptions
from p2pfleet.core.model.lies import Lies
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.wire.messages import (
    Amounts,
    AuthorPosition,
    Blocks,
    Entrusted,
    Follow,
    HostHealth,
    HostState,
    MachineNamed,
    NameDropped,
    Offer,
    Places,
    RevealItem,
    Ringer,
    RosterSummary,
    ShardRow,
    StatementsHeld,
    Sync,
    Synced,
    TabsOffer,
    TaskProgress,
)
from p2pfleet.core.wire.verified import (
    VerifiedAcceptance,
    VerifiedAdmission,
    VerifiedBanList,
    VerifiedClosure,
    VerifiedDescription,
    VerifiedFrame,
    VerifiedJobsRecord,
    VerifiedManifest,
    VerifiedMembers,
    VerifiedReceipt,
    VerifiedRecord,
    VerifiedRequirement,
    VerifiedSnapshot,
    VerifiedStatement,
    VerifiedVisitor,
)


class _Event(msgspec.Struct, frozen=True):
    pass


# ---- life of the node ------------------------------------------------------------------------


class Started(_Event, frozen=True, tag="Started"):
    """First event of a run. ``wall_ms`` is the wall clock at this event's ``now``.

    ``sampling_secret`` is 32 random bytes, new in every run. It decides which units this node
    audits, so that no peer can predict them. Only a worker has a ``machine_name``.
    """

    incarnation: int
    wall_ms: int
    software: str
    addresses: tuple[str, ...]
    sampling_secret: bytes = msgspec.field(default=bytes(32), name="coin")
    machine_name: str = ""


class AddressesChanged(_Event, frozen=True, tag="AddressesChanged"):
    """This node's advertised addresses changed."""

    addresses: tuple[str, ...]


class RecordsRestored(_Event, frozen=True, tag="RecordsRestored"):
    """The stored reputation totals of all ended jobs."""

    rows: tuple[RecordRow, ...]


class ProofRestored(_Event, frozen=True, tag="ProofRestored"):
    """A proof from the store."""

    first: VerifiedFrame
    second: VerifiedFrame


class JobRestored(_Event, frozen=True, tag="JobRestored"):
    """A job from the store.

    ``moves`` are its reputation updates, in order of first saving. For an open own job,
    ``earnings`` and ``receipts`` are the credit given so far; for another publisher's job,
    ``receipts`` holds this node's receipt. ``delegation`` is set once a private job's delegate has
    the secret; at the delegate it is that secret, encrypted. ``earlier_ms`` is for how long this
    node is known to have run with the job.
    """

    manifest: VerifiedManifest
    own: bool
    state: str
    closure: VerifiedClosure | None
    units: tuple[UnitRow, ...]
    moves: tuple[ReputationUpdate, ...]
    snapshots: tuple[VerifiedSnapshot, ...] = ()
    seeds: tuple[OwnSeed, ...] = ()
    earnings: tuple[Earning, ...] = ()
    receipts: tuple[VerifiedReceipt, ...] = ()
    audits: AuditTally = AuditTally()
    keys_given: tuple[KeyGiven, ...] = ()
    delegation: bytes | None = None
    visitors: tuple[VerifiedVisitor, ...] = ()
    earlier_ms: int = 0


class FrameRestored(_Event, frozen=True, tag="FrameRestored"):
    """A frame from the store. Frames are restored in the order of saving."""

    frame: VerifiedFrame


class FramesLoaded(_Event, frozen=True, tag="FramesLoaded"):
    """A page of the answer to ``LoadFrames``, in the order of saving. The first has the seeds."""

    job: JobId
    seeds: tuple[OwnSeed, ...]
    frames: tuple[VerifiedFrame, ...]
    last: bool


class RestoreFinished(_Event, frozen=True, tag="RestoreFinished"):
    """All stored state has been restored."""


class Tick(_Event, frozen=True, tag="Tick"):
    """The core's ``deadline`` has been reached."""


class StopRequested(_Event, frozen=True, tag="StopRequested"):
    """The node is shutting down. The core releases its claims, so that others take over at once."""


class PermissionChanged(_Event, frozen=True, tag="PermissionChanged"):
    """The owner or the energy policy changed what the node may run."""

    permission: Permission


class ChoiceMade(_Event, frozen=True, tag="ChoiceMade"):
    """The owner changed the work filter."""

    choice: Choice


class LimitsChanged(_Event, frozen=True, tag="LimitsChanged"):
    """The owner set the cores, the limits of a unit, the total memory, or the projects' shares.

    ``share`` is this project's part of the cores while all projects have work.
    """

    slots: int
    most: Limits
    total_memory_mb: int
    share: float


class BackendChanged(_Event, frozen=True, tag="BackendChanged"):
    """This machine can now compute more, or less.

    It ``accepts`` these needs of strangers, and runs the jobs of the ``native`` publishers in the
    back end for trusted ones.
    """

    accepts: tuple[str, ...]
    native: tuple[PeerId, ...] = ()


class ClockSet(_Event, frozen=True, tag="ClockSet"):
    """The wall clock was set; it is now ``offset_ms`` ahead of the monotonic clock."""

    offset_ms: int


class QuotaReached(_Event, frozen=True, tag="QuotaReached"):
    """The disk quota has no room for a blob of ``job``. ``held`` has each job's pinned bytes."""

    job: JobId
    held: tuple[tuple[JobId, int], ...]
    lost_output: bool = False


class DiskMeasured(_Event, frozen=True, tag="DiskMeasured"):
    """The file system of the data folder has ``free_bytes``."""

    free_bytes: int


class HealthMeasured(_Event, frozen=True, tag="HealthMeasured"):
    """This host has looked at its disk and its certificate."""

    health: HostHealth


class DiskChanged(_Event, frozen=True, tag="DiskChanged"):
    """The disk rejects blobs for ``reason``, or accepts them again (empty ``reason``)."""

    reason: str


# ---- peers -----------------------------------------------------------------------------------


class PeerConnected(_Event, frozen=True, tag="PeerConnected"):
    """``peer`` connected; ``address`` is the connection's remote multiaddress."""

    peer: PeerId
    address: str = ""


class PeerDisconnected(_Event, frozen=True, tag="PeerDisconnected"):
    """The last connection to ``peer`` closed."""

    peer: PeerId


class PeerRefused(_Event, frozen=True, tag="PeerRefused"):
    """``peer`` is banned for ``for_ms`` because of invalid messages; 0 lifts the ban."""

    peer: PeerId
    for_ms: int


class HelloReceived(_Event, frozen=True, tag="HelloReceived"):
    """A connected peer sent its record."""

    peer: PeerId
    record: VerifiedRecord


class JobsSummaryReceived(_Event, frozen=True, tag="JobsSummaryReceived"):
    """``peer`` listed the jobs that it knows, and asks for the others."""

    peer: PeerId
    open: tuple[JobId, ...]
    closed: tuple[JobId, ...]


class FramesSummaryReceived(_Event, frozen=True, tag="FramesSummaryReceived"):
    """``peer`` listed its frames of a shard, and asks for the others. See ``FramesSummary``."""

    peer: PeerId
    job: JobId
    positions: tuple[AuthorPosition, ...]
    snapshot: int = -1
    shard: int = 0
    serving: bool = True
    whole: bool = True
    direct: tuple[PeerId, ...] = ()


class FollowRequested(_Event, frozen=True, tag="FollowRequested"):
    """``peer`` wants the frames of some authors relayed."""

    peer: PeerId
    request: Follow


class SyncRequested(_Event, frozen=True, tag="SyncRequested"):
    """``peer`` asks which of this node's frames hold its claims in a shard so far."""

    peer: PeerId
    request: Sync


class SyncAnswered(_Event, frozen=True, tag="SyncAnswered"):
    """``peer`` answered a Sync."""

    peer: PeerId
    answer: Synced


class ShardsSummaryReceived(_Event, frozen=True, tag="ShardsSummaryReceived"):
    """``peer`` reported the state of some shards of a job."""

    peer: PeerId
    job: JobId
    rows: tuple[ShardRow, ...]


class WantedReceived(_Event, frozen=True, tag="WantedReceived"):
    """``peer`` asks for one more replica of each of these units."""

    peer: PeerId
    job: JobId
    units: tuple[int, ...]


class ExcludedReceived(_Event, frozen=True, tag="ExcludedReceived"):
    """``peer`` says that the claims, votes and failure reports of ``peers`` are void in a job."""

    peer: PeerId
    job: JobId
    peers: tuple[PeerId, ...]


class BannedReceived(_Event, frozen=True, tag="BannedReceived"):
    """``peer`` lists all ``peers`` that it has banned from a job."""

    peer: PeerId
    job: JobId
    peers: tuple[PeerId, ...]


class BansChanged(_Event, frozen=True, tag="BansChanged"):
    """The keys that count for nothing in this node's own jobs, by its user's order."""

    volunteers: tuple[PeerId, ...]
    visitors: tuple[PeerId, ...] = ()


class BanListReceived(_Event, frozen=True, tag="BanListReceived"):
    """``source``, which may be this node, delivered the bans of the project's owner.

    With ``before_ms``, they are an earlier key's, and ``source`` had them before that time.
    """

    source: PeerId
    bans: VerifiedBanList
    before_ms: int = 0


class BlocksReceived(_Event, frozen=True, tag="BlocksReceived"):
    """The host ``peer``, which may be this node, says where its visitors come from."""

    peer: PeerId
    blocks: Blocks


class HostStateReceived(_Event, frozen=True, tag="HostStateReceived"):
    """``peer``, which should be a host, reported its room and the progress of its jobs."""

    peer: PeerId
    state: HostState


class PlacesReceived(_Event, frozen=True, tag="PlacesReceived"):
    """``peer``, which should be a host, reported its places."""

    peer: PeerId
    places: Places


class PlacesCounted(_Event, frozen=True, tag="PlacesCounted"):
    """This host has ``places``. Machines wait because those are taken, or their address's are."""

    places: int
    waiting: int
    waiting_at_addresses: int


class TabsOfferReceived(_Event, frozen=True, tag="TabsOfferReceived"):
    """The gateway ``peer`` described its visitors' tabs."""

    peer: PeerId
    offer: TabsOffer


class StatementsReceived(_Event, frozen=True, tag="StatementsReceived"):
    """``peer`` sent what it says are its next statements of work above the sequence ``after``."""

    peer: PeerId
    after: int
    statements: tuple[VerifiedStatement, ...]


class FiguresReceived(_Event, frozen=True, tag="FiguresReceived"):
    """``peer`` sent a message that is only shown to people, or the answer to one."""

    peer: PeerId
    message: StatementsHeld | TaskProgress | Amounts | NameDropped | MachineNamed


class PublisherLeaving(_Event, frozen=True, tag="PublisherLeaving"):
    """``peer``, which may be this node, published the job and is about to go offline."""

    job: JobId
    peer: PeerId


class HaltReceived(_Event, frozen=True, tag="HaltReceived"):
    """``peer`` says that the job's publisher wants no further unit started."""

    peer: PeerId
    job: JobId


class OffersWanted(_Event, frozen=True, tag="OffersWanted"):
    """Ask the connected volunteers for their offers."""


class OfferRequested(_Event, frozen=True, tag="OfferRequested"):
    """``peer`` asks for this node's offer."""

    peer: PeerId


class OfferReceived(_Event, frozen=True, tag="OfferReceived"):
    """``peer`` says what it runs, and whether it is available."""

    peer: PeerId
    offer: Offer


class SpentReceived(_Event, frozen=True, tag="SpentReceived"):
    """``peer`` reported its energy use in a job, as a step of ``rules/spending.py``."""

    peer: PeerId
    job: JobId
    step: int
    measured: bool


class KeysRequested(_Event, frozen=True, tag="KeysRequested"):
    """``peer`` asks for the keys of these units of a private job, encrypted for ``recipient``."""

    peer: PeerId
    job: JobId
    recipient: bytes
    units: tuple[int, ...]


class KeysReceived(_Event, frozen=True, tag="KeysReceived"):
    """``peer`` sent the keys of these units, encrypted in ``box``."""

    peer: PeerId
    job: JobId
    units: tuple[int, ...]
    box: bytes


class SecretReceived(_Event, frozen=True, tag="SecretReceived"):
    """``peer`` makes this node a private job's delegate, and already knows ``rows`` readers."""

    peer: PeerId
    job: JobId
    box: bytes
    rows: int


class DelegateAnswered(_Event, frozen=True, tag="DelegateAnswered"):
    """``peer`` says whether it acts as a private job's delegate, and whom it gave keys to."""

    peer: PeerId
    answer: Entrusted


# ---- signed bodies ---------------------------------------------------------------------------


class ManifestReceived(_Event, frozen=True, tag="ManifestReceived"):
    """A manifest, from ``source`` (the node's own id: published here).

    A ``gossiped`` one came over the announcements topic, and any other on the stream of ``source``.
    """

    source: PeerId
    manifest: VerifiedManifest
    gossiped: bool = False


class ClosureReceived(_Event, frozen=True, tag="ClosureReceived"):
    """A closure, from ``source`` (the node's own id: signed here)."""

    source: PeerId
    closure: VerifiedClosure


class FrameReceived(_Event, frozen=True, tag="FrameReceived"):
    """A frame, from ``source`` (the node's own id: signed here)."""

    source: PeerId
    frame: VerifiedFrame


class RecordSigned(_Event, frozen=True, tag="RecordSigned"):
    """The node's own peer record, signed."""

    record: VerifiedRecord


class RecordReceived(_Event, frozen=True, tag="RecordReceived"):
    """``peer`` forwarded another node's peer record."""

    peer: PeerId
    record: VerifiedRecord


class RequirementReceived(_Event, frozen=True, tag="RequirementReceived"):
    """The network owner's requirement, from ``source`` (the node's own id: from local files)."""

    source: PeerId
    requirement: VerifiedRequirement


class DescriptionReceived(_Event, frozen=True, tag="DescriptionReceived"):
    """A project's description, from ``source`` (the node's own id: from ``project.json``)."""

    source: PeerId
    description: VerifiedDescription


class NameChosen(_Event, frozen=True, tag="NameChosen"):
    """The owner set ``display_name``; an empty one withdraws it."""

    name: str


class NameReceived(_Event, frozen=True, tag="NameReceived"):
    """``peer`` told its display name, or withdrew it."""

    peer: PeerId
    name: str


class VersionsDiffer(_Event, frozen=True, tag="VersionsDiffer"):
    """``peer`` shares no major protocol version with this node. ``told``: it sent the Goodbye."""

    peer: PeerId
    oldest: int
    newest: int
    told: bool


class MembersReceived(_Event, frozen=True, tag="MembersReceived"):
    """A page of a closed network's members, from ``source`` (own id: from the node's own files)."""

    source: PeerId
    members: VerifiedMembers


class AdmissionShown(_Event, frozen=True, tag="AdmissionShown"):
    """``peer`` presented an invitation in its handshake."""

    peer: PeerId
    admission: VerifiedAdmission


class AcceptanceReceived(_Event, frozen=True, tag="AcceptanceReceived"):
    """A member's acceptance of an invited peer, from ``source`` (own id: signed or stored here)."""

    source: PeerId
    acceptance: VerifiedAcceptance


class RosterSummaryReceived(_Event, frozen=True, tag="RosterSummaryReceived"):
    """``peer`` listed the membership pages and acceptances that it holds."""

    peer: PeerId
    summary: RosterSummary


class SnapshotReceived(_Event, frozen=True, tag="SnapshotReceived"):
    """A trust snapshot, from ``source`` (the node's own id: signed here)."""

    source: PeerId
    snapshot: VerifiedSnapshot


class ReceiptReceived(_Event, frozen=True, tag="ReceiptReceived"):
    """A receipt, from ``source`` (the node's own id: signed here)."""

    source: PeerId
    receipt: VerifiedReceipt


class JobsRecordReceived(_Event, frozen=True, tag="JobsRecordReceived"):
    """A jobs record, from ``source`` (own id: signed here, or read from the store or the DHT)."""

    source: PeerId
    record: VerifiedJobsRecord


class JobsWanted(_Event, frozen=True, tag="JobsWanted"):
    """The user asked to recover this node's own jobs from peers, as after losing its data."""


class ProofReceived(_Event, frozen=True, tag="ProofReceived"):
    """Two frames from ``source`` that allegedly prove a fault of their author."""

    source: PeerId
    first: VerifiedFrame
    second: VerifiedFrame


# ---- work ------------------------------------------------------------------------------------


class BoundRequested(_Event, frozen=True, tag="BoundRequested"):
    """An own job that was just published asked for an error bound instead of an audit rate."""

    job: JobId


class RowsKnown(_Event, frozen=True, tag="RowsKnown"):
    """Where the rows are in an own job, whose units have ``batch`` items (0: no batches)."""

    job: JobId
    layout: RowLayout
    batch: int


class OwnCoresSet(_Event, frozen=True, tag="OwnCoresSet"):
    """The publisher computes an own job on ``cores`` cores. A unit takes one about ``unit_ms``."""

    job: JobId
    cores: int
    unit_ms: int = 1_000


class JobWithheld(_Event, frozen=True, tag="JobWithheld"):
    """Tell no peer of this own job while it has own cores. The event may precede the job."""

    job: JobId


class OwnMachinesKnown(_Event, frozen=True, tag="OwnMachinesKnown"):
    """The key of this machine's ``gpu``, and those of its ``workers`` or of their invitations."""

    gpu: PeerId | None = None
    workers: tuple[PeerId, ...] = ()


class CostsKnown(_Event, frozen=True, tag="CostsKnown"):
    """By the trial, a unit of an own job takes ``unit_ms`` here, and gives ``output_bytes``."""

    job: JobId
    unit_ms: int
    output_bytes: int


class SeriesContinued(_Event, frozen=True, tag="SeriesContinued"):
    """An own job is sampled after the job ``follows``, at its rate, halved if it ``relaxes``."""

    job: JobId
    follows: JobId
    relaxes: bool


class TaskStarted(_Event, frozen=True, tag="TaskStarted"):
    """An own job continues a task that began at ``started_ms``. Keys caught since stay excluded."""

    job: JobId
    started_ms: int


class RingersKnown(_Event, frozen=True, tag="RingersKnown"):
    """An own job's ringers, and the secret that hides them in the manifest's hash."""

    job: JobId
    secret: bytes
    ringers: tuple[Ringer, ...]


class HaltRequested(_Event, frozen=True, tag="HaltRequested"):
    """Stop the work on an own job, and close it once its results are collected."""

    job: JobId


class CancelRequested(_Event, frozen=True, tag="CancelRequested"):
    """Close an own job now. Results that only others hold are lost."""

    job: JobId


class RemovalRequested(_Event, frozen=True, tag="RemovalRequested"):
    """The user asked to delete the data of an own job that has ended."""

    job: JobId


KnownPacks = tuple[tuple[Digest, int, tuple[int, ...]], ...]
"""A job's packs: SHA-256, length in bytes, and the shards (ascending) with inputs in the pack."""


class InputsAsked(_Event, frozen=True, tag="InputsAsked"):
    """A peer asks for inputs that this node has; with ``fetch``, or would download as its proxy."""

    job: JobId
    peer: PeerId
    units: tuple[int, ...]
    fetch: bool = False


class BlobGiven(_Event, frozen=True, tag="BlobGiven"):
    """A peer is served a pack or an output as a new keeper."""

    peer: PeerId
    digest: Digest


class InputsKnown(_Event, frozen=True, tag="InputsKnown"):
    """A job's unit table was read.

    ``chosen`` lists who may get a private job's keys. It is empty if any claimant may, and ``None``
    if the job is not private.
    """

    job: JobId
    packs: KnownPacks
    chosen: tuple[PeerId, ...] | None = None
    delegate: PeerId | None = None
    needs: tuple[str, ...] = ()
    options: RunOptions = PLAIN


class JobOpened(_Event, frozen=True, tag="JobOpened"):
    """Model and table are here and match the manifest.

    ``slots`` is how many of the job's units fit into the memory at once, if the runtime knows.
    ``threads`` is how many cores work on each of them.
    """

    job: JobId
    slots: int | None = None
    threads: int = 1


class SlotsChanged(_Event, frozen=True, tag="SlotsChanged"):
    """The owner's tabs have come or gone: claim an open job's units for ``slots``, perhaps 0.

    ``skipped`` says why there are none, if the node's own browser has declined the job. Of the
    slots, ``gpus`` are native GPUs.
    """

    job: JobId
    slots: int
    skipped: str = ""
    gpus: int = 0


class JobUnavailable(_Event, frozen=True, tag="JobUnavailable"):
    """The model or table is unavailable. ``final``: it is invalid, so retrying cannot help."""

    job: JobId
    reason: str
    final: bool


class UnitExecuted(_Event, frozen=True, tag="UnitExecuted"):
    """A unit's output is durably stored. In a job with drafts, ``draft`` is offered to checkers."""

    job: JobId
    unit: int
    digest: Digest
    length: int
    wall_ms: int
    draft: bytes = b""


class UnitFaulted(_Event, frozen=True, tag="UnitFaulted"):
    """The sandbox could not run a unit; ``kind`` as in :class:`ExecutionFault`."""

    job: JobId
    unit: int
    kind: str
    reason: str


class UnitUnavailable(_Event, frozen=True, tag="UnitUnavailable"):
    """A claimed unit's input, key or output is unavailable."""

    job: JobId
    unit: int
    reason: str


class CommitmentsMade(_Event, frozen=True, tag="CommitmentsMade"):
    """Commitments to own outputs, in the order of ``items``, all with the nonces of ``seed``."""

    job: JobId
    seed: bytes
    items: tuple[RevealItem, ...]
    commitments: tuple[bytes, ...]


class CommitmentsChecked(_Event, frozen=True, tag="CommitmentsChecked"):
    """The answer to CheckCommitments, as (unit, attempt, peer) triples.

    ``good`` commitments match the output, ``bad`` ones do not, and ``lost`` ones could not be
    checked because the output is no longer stored.
    """

    job: JobId
    digest: Digest
    good: tuple[tuple[int, int, PeerId], ...]
    bad: tuple[tuple[int, int, PeerId], ...]
    lost: tuple[tuple[int, int, PeerId], ...] = ()


class Compared(_Event, frozen=True, tag="Compared"):
    """The answer to Compare.

    ``verdict`` is same (by the job's comparison rule), near (within a hundred times the tolerance,
    which differences between processors can explain), incomplete (batches that differ only in which
    items failed), different, discrete (different, but a near tie in one of the model's choices can
    explain that), or unavailable.
    """

    job: JobId
    unit: int
    candidate: Digest
    own: Digest
    verdict: str


class ItemsChecked(_Event, frozen=True, tag="ItemsChecked"):
    """The answer to CheckItems; ``failed`` are the items marked as failed, if the output was read.

    ``verdict``: one of those of :class:`Compared`, or malformed (the model
    cannot have written the output), unable (the items cannot be executed here), unavailable (the
    input cannot be had), or lost (the output is no longer here).
    """

    job: JobId
    unit: int
    digest: Digest
    verdict: str
    failed: tuple[int, ...] | None = None


class BlobArrived(_Event, frozen=True, tag="BlobArrived"):
    """The blob that a Fetch asked for is durably stored."""

    job: JobId
    ref: BlobRef


class ChallengeAnswered(_Event, frozen=True, tag="ChallengeAnswered"):
    """The answer to Challenge.

    ``verdict`` is good, absent (the keeper lacks the blob or did not answer), wrong (it sent other
    bytes), or lost (this node's own copy is missing or damaged).
    """

    job: JobId
    digest: Digest
    peer: PeerId
    verdict: str


class BlobFailed(_Event, frozen=True, tag="BlobFailed"):
    """No source delivered the blob that a Fetch asked for."""

    job: JobId
    ref: BlobRef
    reason: str


class EventBatch(_Event, frozen=True, tag="Several"):
    """Several unit events of one job, which the core handles in one round instead of one each."""

    job: JobId
    events: tuple[UnitNews, ...]


UnitNews = UnitExecuted | BlobArrived | CommitmentsChecked

# ---- visitors --------------------------------------------------------------------------------


class BlocksRestored(_Event, frozen=True, tag="BlocksRestored"):
    """What a gateway has kept of its visitors' address blocks. It precedes the first visitor."""

    secret: bytes
    lies: tuple[Lies, ...] = ()


class VisitorReady(_Event, frozen=True, tag="VisitorReady"):
    """A visitor's tab takes jobs within these limits. ``address`` is a multiaddress, or empty."""

    peer: PeerId
    address: str
    memory_bytes: int
    download_bytes: int


class VisitorGone(_Event, frozen=True, tag="VisitorGone"):
    """A visitor's tab has closed, frozen or paused."""

    peer: PeerId


class TabsAdmitted(_Event, frozen=True, tag="TabsAdmitted"):
    """The answer to ``AdmitToTabs``: why the job is not for visitors; empty if it is."""

    job: JobId
    reason: str


class FromVisitor(_Event, frozen=True, tag="FromVisitor"):
    """The answer to a ``ForVisitor``."""

    peer: PeerId
    event: UnitExecuted | UnitFaulted | UnitUnavailable | CommitmentsMade | Compared


class VisitorReceived(_Event, frozen=True, tag="VisitorReceived"):
    """``source`` delivered a visitor's statement, or this node signed one."""

    source: PeerId
    visitor: VerifiedVisitor


Event = (
    EventBatch
    | Started
    | AddressesChanged
    | RecordsRestored
    | ProofRestored
    | JobRestored
    | FrameRestored
    | FramesLoaded
    | RestoreFinished
    | Tick
    | StopRequested
    | PermissionChanged
    | ClockSet
    | DiskChanged
    | QuotaReached
    | PeerConnected
    | PeerDisconnected
    | PeerRefused
    | HelloReceived
    | JobsSummaryReceived
    | FramesSummaryReceived
    | FollowRequested
    | SyncRequested
    | SyncAnswered
    | ShardsSummaryReceived
    | WantedReceived
    | ExcludedReceived
    | BannedReceived
    | BanListReceived
    | BlocksReceived
    | HostStateReceived
    | PlacesReceived
    | PlacesCounted
    | DiskMeasured
    | HealthMeasured
    | TabsOfferReceived
    | StatementsReceived
    | FiguresReceived
    | BansChanged
    | PublisherLeaving
    | HaltReceived
    | OffersWanted
    | OfferRequested
    | OfferReceived
    | SpentReceived
    | KeysRequested
    | KeysReceived
    | SecretReceived
    | DelegateAnswered
    | ManifestReceived
    | ClosureReceived
    | FrameReceived
    | RecordReceived
    | RecordSigned
    | RequirementReceived
    | DescriptionReceived
    | BlocksRestored
    | VisitorReady
    | VisitorGone
    | TabsAdmitted
    | FromVisitor
    | VisitorReceived
    | NameChosen
    | NameReceived
    | ChoiceMade
    | LimitsChanged
    | BackendChanged
    | VersionsDiffer
    | MembersReceived
    | AdmissionShown
    | AcceptanceReceived
    | RosterSummaryReceived
    | SnapshotReceived
    | ReceiptReceived
    | JobsRecordReceived
    | JobsWanted
    | ProofReceived
    | RingersKnown
    | BoundRequested
    | RowsKnown
    | TaskStarted
    | OwnCoresSet
    | JobWithheld
    | OwnMachinesKnown
    | CostsKnown
    | SeriesContinued
    | HaltRequested
    | CancelRequested
    | RemovalRequested
    | InputsAsked
    | BlobGiven
    | InputsKnown
    | ChallengeAnswered
    | JobOpened
    | SlotsChanged
    | JobUnavailable
    | UnitExecuted
    | UnitFaulted
    | UnitUnavailable
    | CommitmentsMade
    | CommitmentsChecked
    | Compared
    | ItemsChecked
    | BlobArrived
    | BlobFailed
)
