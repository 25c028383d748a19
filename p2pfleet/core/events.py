"""Events: the inputs of the core. The runtime has validated each of them."""

from __future__ import annotations

import msgspec

from p2pfleet.core.effects import Earning, KeyGiven, OwnSeed, RecordRow, ReputationUpdate, UnitRow
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.core.model.job import PLAIN, BlobRef, RunOptions
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.wire.messages import (
    AuthorPosition,
    Entrusted,
    Follow,
    Offer,
    RevealItem,
    Ringer,
    RosterSummary,
    ShardRow,
    Sync,
    Synced,
)
from p2pfleet.core.wire.verified import (
    VerifiedAcceptance,
    VerifiedAdmission,
    VerifiedClosure,
    VerifiedFrame,
    VerifiedJobsRecord,
    VerifiedManifest,
    VerifiedMembers,
    VerifiedReceipt,
    VerifiedRecord,
    VerifiedRequirement,
    VerifiedSnapshot,
)


class _Event(msgspec.Struct, frozen=True):
    pass


# ---- life of the node ------------------------------------------------------------------------


class Started(_Event, frozen=True, tag="Started"):
    """First event of a run. ``wall_ms`` is the wall clock at this event's ``now``.

    ``sampling_secret`` is 32 random bytes, new in every run. It decides which units this node
    audits, so that no peer can predict them.
    """

    incarnation: int
    wall_ms: int
    software: str
    addresses: tuple[str, ...]
    sampling_secret: bytes = msgspec.field(default=bytes(32), name="coin")


class AddressesChanged(_Event, frozen=True, tag="AddressesChanged"):
    """This node can be reached at other addresses than before."""

    addresses: tuple[str, ...]


class RecordsRestored(_Event, frozen=True, tag="RecordsRestored"):
    """The records over all jobs that have ended, as the store has them."""

    rows: tuple[RecordRow, ...]


class ProofRestored(_Event, frozen=True, tag="ProofRestored"):
    """A proof from the store."""

    first: VerifiedFrame
    second: VerifiedFrame


class JobRestored(_Event, frozen=True, tag="JobRestored"):
    """A job from the store, with its ledger, the moves of records that it brought about so far (in
    the order in which they were first saved), its trust snapshots and this node's own seeds.

    ``earnings`` are what its settled units earned so far, ``receipts`` those issued for them, both
    for an open job of this node's own; of somebody else's job the receipt that this node holds.
    ``audits`` counts what this node executed of it as its publisher,
    ``keys_given`` who got keys of it, if it is private; ``delegation`` is there if its delegate was
    given its secret: at the delegate, in a box."""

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


class FrameRestored(_Event, frozen=True, tag="FrameRestored"):
    """A frame from the store, in the order in which it was saved."""

    frame: VerifiedFrame


class RestoreFinished(_Event, frozen=True, tag="RestoreFinished"):
    """Everything that the store holds has been told."""


class Tick(_Event, frozen=True, tag="Tick"):
    """The time that ``deadline`` named has come."""


class StopRequested(_Event, frozen=True, tag="StopRequested"):
    """The node is about to end: give every claim back, so that others take over at once."""


class PermissionChanged(_Event, frozen=True, tag="PermissionChanged"):
    """The owner, or the energy policy for him, allows this from now on."""

    permission: Permission


class ChoiceMade(_Event, frozen=True, tag="ChoiceMade"):
    """The owner wants this work done from now on, and no other."""

    choice: Choice


class ClockSet(_Event, frozen=True, tag="ClockSet"):
    """Somebody set the machine's wall clock: it is ``offset_ms`` ahead of the monotonic one now."""

    offset_ms: int


class DiskChanged(_Event, frozen=True, tag="DiskChanged"):
    """The disk takes no blobs for this ``reason``, or does again (empty)."""

    reason: str


# ---- peers -----------------------------------------------------------------------------------


class PeerConnected(_Event, frozen=True, tag="PeerConnected"):
    """A connection to ``peer`` stands; ``address`` is its multiaddress as the connection has it."""

    peer: PeerId
    address: str = ""


class PeerDisconnected(_Event, frozen=True, tag="PeerDisconnected"):
    """The last connection to ``peer`` is gone."""

    peer: PeerId


class PeerRefused(_Event, frozen=True, tag="PeerRefused"):
    """``peer`` sent too much that was wrong: nothing is done for it for ``for_ms`` (0: it is)."""

    peer: PeerId
    for_ms: int


class HelloReceived(_Event, frozen=True, tag="HelloReceived"):
    """A connected peer sent its record. ``offers`` is false if its protocol is older than 1.2."""

    peer: PeerId
    record: VerifiedRecord
    offers: bool = True


class JobsSummaryReceived(_Event, frozen=True, tag="JobsSummaryReceived"):
    """``peer`` knows these jobs and asks for what we know more."""

    peer: PeerId
    open: tuple[JobId, ...]
    closed: tuple[JobId, ...]


class FramesSummaryReceived(_Event, frozen=True, tag="FramesSummaryReceived"):
    """``peer`` holds these frames of a shard (and the trust snapshot of this number), and asks for
    the others (without ``whole``: for those that this node wrote), but for those that ``direct``
    ones wrote; ``serving``: it takes part in the shard."""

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
    """``peer`` asks up to which frame this node has claimed units of a shard."""

    peer: PeerId
    request: Sync


class SyncAnswered(_Event, frozen=True, tag="SyncAnswered"):
    """``peer`` says up to which frame it has claimed units of a shard."""

    peer: PeerId
    answer: Synced


class ShardsSummaryReceived(_Event, frozen=True, tag="ShardsSummaryReceived"):
    """``peer`` tells what it has heard of some shards of a job."""

    peer: PeerId
    job: JobId
    rows: tuple[ShardRow, ...]


class WantedReceived(_Event, frozen=True, tag="WantedReceived"):
    """``peer`` says that these units of a job want one more replica each."""

    peer: PeerId
    job: JobId
    units: tuple[int, ...]


class ExcludedReceived(_Event, frozen=True, tag="ExcludedReceived"):
    """``peer`` says that the claims, votes and failure reports of ``peers`` are void in a job."""

    peer: PeerId
    job: JobId
    peers: tuple[PeerId, ...]


class PublisherLeaving(_Event, frozen=True, tag="PublisherLeaving"):
    """``peer``, which may be this node, published the job and is about to go offline."""

    job: JobId
    peer: PeerId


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
    """``peer`` says how much energy its part of a job took: a step of ``rules/spending.py``."""

    peer: PeerId
    job: JobId
    step: int
    measured: bool


class KeysRequested(_Event, frozen=True, tag="KeysRequested"):
    """``peer`` asks for the keys of these units of a private job, in a box for ``recipient``."""

    peer: PeerId
    job: JobId
    recipient: bytes
    units: tuple[int, ...]


class KeysReceived(_Event, frozen=True, tag="KeysReceived"):
    """``peer`` sent a box with the keys of these units."""

    peer: PeerId
    job: JobId
    units: tuple[int, ...]
    box: bytes


class SecretReceived(_Event, frozen=True, tag="SecretReceived"):
    """``peer`` entrusts this node with the keys of a private job, and knows of ``rows`` readers."""

    peer: PeerId
    job: JobId
    box: bytes
    rows: int


class DelegateAnswered(_Event, frozen=True, tag="DelegateAnswered"):
    """``peer`` says whether it gives out the keys of a private job, and to whom it did."""

    peer: PeerId
    answer: Entrusted


# ---- signed bodies ---------------------------------------------------------------------------


class ManifestReceived(_Event, frozen=True, tag="ManifestReceived"):
    """A manifest, from ``source`` (the node's own id: published here)."""

    source: PeerId
    manifest: VerifiedManifest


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
    """``peer`` hands on what another says of itself."""

    peer: PeerId
    record: VerifiedRecord


class RequirementReceived(_Event, frozen=True, tag="RequirementReceived"):
    """What a network's owner asks for, from ``source`` (the node's own id: from its own files)."""

    source: PeerId
    requirement: VerifiedRequirement


class VersionsDiffer(_Event, frozen=True, tag="VersionsDiffer"):
    """``peer`` speaks the major versions from ``oldest`` to ``newest``, and we have none in common;
    ``told``: it is the one that said goodbye."""

    peer: PeerId
    oldest: int
    newest: int
    told: bool


class MembersReceived(_Event, frozen=True, tag="MembersReceived"):
    """A page of a closed network's members, from ``source`` (own id: from the node's own files)."""

    source: PeerId
    members: VerifiedMembers


class AdmissionShown(_Event, frozen=True, tag="AdmissionShown"):
    """``peer`` showed in its handshake that it was invited."""

    peer: PeerId
    admission: VerifiedAdmission


class AcceptanceReceived(_Event, frozen=True, tag="AcceptanceReceived"):
    """A member's word on somebody invited, from ``source`` (the node's own id: signed or kept
    here)."""

    source: PeerId
    acceptance: VerifiedAcceptance


class RosterSummaryReceived(_Event, frozen=True, tag="RosterSummaryReceived"):
    """What a peer holds of the list of members and of acceptances."""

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
    """A publisher's record of its jobs, from ``source`` (the node's own id: signed here, or found
    in the store or the DHT)."""

    source: PeerId
    record: VerifiedJobsRecord


class JobsWanted(_Event, frozen=True, tag="JobsWanted"):
    """The person at this node wants its own jobs back that others still know, whatever became of
    its folder."""


class ProofReceived(_Event, frozen=True, tag="ProofReceived"):
    """Two frames that are said to prove a fault of their author, from ``source``."""

    source: PeerId
    first: VerifiedFrame
    second: VerifiedFrame


# ---- work ------------------------------------------------------------------------------------


class BoundRequested(_Event, frozen=True, tag="BoundRequested"):
    """An own job that was just published asked for an error bound instead of an audit rate."""

    job: JobId


class RingersKnown(_Event, frozen=True, tag="RingersKnown"):
    """The ringers of a job of this node's own, whose answers it computed when it published, and the
    secret that hides them in the manifest."""

    job: JobId
    secret: bytes
    ringers: tuple[Ringer, ...]


class CancelRequested(_Event, frozen=True, tag="CancelRequested"):
    """The publisher at this node wants its job ended."""

    job: JobId


class RemovalRequested(_Event, frozen=True, tag="RemovalRequested"):
    """The publisher at this node wants nothing kept of its job, which is over."""

    job: JobId


KnownPacks = tuple[tuple[Digest, int, tuple[int, ...]], ...]
"""Packs of a job: of each its SHA-256, its length in bytes, and the shards (ascending) whose units'
inputs lie in it."""


class InputsKnown(_Event, frozen=True, tag="InputsKnown"):
    """The unit table of a job is here: the packs it names; and of a private job, who was ``chosen``
    to get keys (nobody in particular: empty), else ``None``, and its ``delegate``. ``needs`` and
    ``options`` are those that the table declares."""

    job: JobId
    packs: KnownPacks
    chosen: tuple[PeerId, ...] | None = None
    delegate: PeerId | None = None
    needs: tuple[str, ...] = ()
    options: RunOptions = PLAIN


class JobOpened(_Event, frozen=True, tag="JobOpened"):
    """Model and unit table are here, and agree with the manifest.

    Of an own job, this machine can execute ``slots`` units at once.
    """

    job: JobId
    slots: int = 1


class JobUnavailable(_Event, frozen=True, tag="JobUnavailable"):
    """Model or table could not be had (``final``: it never will, they are wrong)."""

    job: JobId
    reason: str
    final: bool


class UnitExecuted(_Event, frozen=True, tag="UnitExecuted"):
    """The output of a unit is durably here: its digest, its size, and what it took.

    ``draft`` is what to offer others to check, in a job with drafts.
    """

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
    """The input of a claimed unit could not be had."""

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
    """Of the peers whose commitments to ``digest`` were to be opened, (unit, attempt, peer): the
    good ones, those who had committed to something else, and those of whom nothing is known,
    because the output is ``lost``: here no more."""

    job: JobId
    digest: Digest
    good: tuple[tuple[int, int, PeerId], ...]
    bad: tuple[tuple[int, int, PeerId], ...]
    lost: tuple[tuple[int, int, PeerId], ...] = ()


class Compared(_Event, frozen=True, tag="Compared"):
    """Another's output for a unit was compared with ``own``.

    ``verdict``: same (the same answer by the job's rule), near (not the same, but no further off
    than processors may differ: a hundred times the tolerance), incomplete (batches that differ only
    in which items failed), different, or unavailable.
    """

    job: JobId
    unit: int
    candidate: Digest
    own: Digest
    verdict: str


class ItemsChecked(_Event, frozen=True, tag="ItemsChecked"):
    """The answer to CheckItems; ``failed`` are the items marked as failed, if the output was read.

    ``verdict``: same, near, incomplete or different as in :class:`Compared` (different also if the
    output is malformed), unable (the items cannot be executed here), unavailable (the input cannot
    be had), or lost (the output is no longer here).
    """

    job: JobId
    unit: int
    digest: Digest
    verdict: str
    failed: tuple[int, ...] | None = None


class BlobArrived(_Event, frozen=True, tag="BlobArrived"):
    """What a :class:`~p2pfleet.core.effects.Fetch` asked for is durably here."""

    job: JobId
    ref: BlobRef


class ChallengeAnswered(_Event, frozen=True, tag="ChallengeAnswered"):
    """A keeper was asked for a piece of a blob that is here, too.

    ``verdict``: good, absent (it has it not, or did not answer), wrong (other bytes), or lost (it
    is this node that has it not, or not as it was).
    """

    job: JobId
    digest: Digest
    peer: PeerId
    verdict: str


class BlobFailed(_Event, frozen=True, tag="BlobFailed"):
    """No source delivered it."""

    job: JobId
    ref: BlobRef
    reason: str


class EventBatch(_Event, frozen=True, tag="Several"):
    """What came of several units of ``job`` at once: all of it is taken in before anything follows,
    which takes one round of the job instead of one a unit."""

    job: JobId
    events: tuple[UnitNews, ...]


UnitNews = UnitExecuted | BlobArrived | CommitmentsChecked

Event = (
    EventBatch
    | Started
    | AddressesChanged
    | RecordsRestored
    | ProofRestored
    | JobRestored
    | FrameRestored
    | RestoreFinished
    | Tick
    | StopRequested
    | PermissionChanged
    | ClockSet
    | DiskChanged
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
    | PublisherLeaving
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
    | ChoiceMade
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
    | CancelRequested
    | RemovalRequested
    | InputsKnown
    | ChallengeAnswered
    | JobOpened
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
