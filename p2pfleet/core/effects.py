"""Effects: the actions that the core asks the runtime to perform, in order.

A :class:`Write` is durable before any later effect of the same or a later event is performed, so
nothing is announced before it is stored.
"""

import msgspec

from p2pfleet.core.errors import Verdict
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.model.record import Record
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.wire.messages import (
    Amounts,
    AnyManifest,
    MachineNamed,
    Message,
    NameDropped,
    RevealItem,
    Sealed,
    SignedBody,
    StatementsHeld,
    TaskProgress,
)
from p2pfleet.core.wire.verified import VerifiedStatement


class _Effect(msgspec.Struct, frozen=True):
    pass


# ---- writes ----------------------------------------------------------------------------------


class SaveJob(_Effect, frozen=True, tag="SaveJob"):
    """Store a job that this node publishes (``own``) or has admitted."""

    job: JobId
    manifest: Sealed
    own: bool


KEPT = "kept"
"""The stored state of another publisher's expired job whose results wait here."""


class CloseJob(_Effect, frozen=True, tag="CloseJob"):
    """Record that a job has ended. ``state`` is completed, cancelled, expired or ``KEPT``."""

    job: JobId
    state: str
    closure: Sealed | None


class SaveFrame(_Effect, frozen=True, tag="SaveFrame"):
    """Store a verified frame. Idempotent."""

    job: JobId
    frame: Sealed


class UnitRow(_Effect, frozen=True):
    """One row of the unit ledger.

    ``state`` is certified, settled, contested, failed or open (again). ``detail`` is the encoded
    certificate, or the UTF-8 reason of a failed unit.
    """

    unit: int
    state: str
    detail: bytes


class SaveUnits(_Effect, frozen=True, tag="SaveUnits"):
    """Store ledger rows, replacing earlier rows of the same units."""

    job: JobId
    rows: tuple[UnitRow, ...]


class OwnSeed(_Effect, frozen=True):
    """The seed and answers that this node needs to reveal one of its Commit entries."""

    seed_hash: bytes
    seed: bytes
    items: tuple[RevealItem, ...]


class SaveSeed(_Effect, frozen=True, tag="SaveSeed"):
    """Store a seed before the commitments made with it are sent."""

    job: JobId
    seed: OwnSeed


class ReputationUpdate(_Effect, frozen=True):
    """One unit's effect on a peer's reputation; ``kind`` as in ``rules.reputation``."""

    unit: int
    peer: PeerId
    kind: str


class SaveReputationUpdates(_Effect, frozen=True, tag="SaveMoves"):
    """Store an own job's reputation updates, which join the totals when the job ends.

    The last update of a (job, unit, peer) wins, and an empty ``kind`` deletes it.
    """

    job: JobId
    rows: tuple[ReputationUpdate, ...]


class SaveAudits(_Effect, frozen=True, tag="SaveAudits"):
    """Replace the audit counts of an own job."""

    job: JobId
    tally: AuditTally


class RecordRow(_Effect, frozen=True):
    """A peer's reputation in one model class, over all ended jobs.

    ``caught_ms`` is when the peer was last caught, by the wall clock; 0 if that is not known.
    ``catches`` is how often, in the class's family.
    """

    model_class: str
    peer: PeerId
    record: Record
    caught_ms: int = 0
    catches: int = 0


class SaveRecords(_Effect, frozen=True, tag="SaveRecords"):
    """Replace the reputation totals of these (class, peer) pairs."""

    rows: tuple[RecordRow, ...]


class Earning(_Effect, frozen=True):
    """The credit that one volunteer earned with one settled unit."""

    unit: int
    peer: PeerId
    credit: int


class SaveEarnings(_Effect, frozen=True, tag="SaveEarnings"):
    """Store the credit earned in an own job. Each (job, unit, peer) earns once."""

    job: JobId
    rows: tuple[Earning, ...]


class SaveReceipt(_Effect, frozen=True, tag="SaveReceipt"):
    """Store an issued or received receipt before use. The highest number per (job, peer) wins."""

    job: JobId
    receipt: Sealed


class SaveSpent(_Effect, frozen=True, tag="SaveSpent"):
    """Store a peer's first energy report for an own job, if that peer has a receipt for the job."""

    job: JobId
    peer: PeerId
    step: int
    measured: bool


class SaveVisitor(_Effect, frozen=True, tag="SaveVisitor"):
    """Store a visitor's statement. The first one of a key in a job stays."""

    job: JobId
    statement: Sealed


class SaveSnapshot(_Effect, frozen=True, tag="SaveSnapshot"):
    """Store a trust snapshot that weighs the job's votes. It may take the place of all others."""

    job: JobId
    snapshot: Sealed
    replaces: bool = False


class SaveProof(_Effect, frozen=True, tag="SaveProof"):
    """Store two frames that prove a fault of ``peer``. Only its first proof is kept."""

    peer: PeerId
    first: Sealed
    second: Sealed


class SaveRequirement(_Effect, frozen=True, tag="SaveRequirement"):
    """Replace the stored requirement of the network owner."""

    requirement: Sealed


class SaveMembers(_Effect, frozen=True, tag="SaveMembers"):
    """Replace one page of the stored membership list."""

    page: int
    members: Sealed


class SaveAcceptance(_Effect, frozen=True, tag="SaveAcceptance"):
    """Store the acceptance of ``peer`` under the invitation ``key``, replacing any other."""

    key: PeerId
    peer: PeerId
    acceptance: Sealed


class DropAcceptance(_Effect, frozen=True, tag="DropAcceptance"):
    """Delete an acceptance whose invitation turned out to be used up by earlier ones."""

    key: PeerId
    peer: PeerId


class SaveJobsRecord(_Effect, frozen=True, tag="SaveJobsRecord"):
    """Replace a publisher's stored jobs record."""

    record: Sealed


class ForgetJobsRecord(_Effect, frozen=True, tag="ForgetJobsRecord"):
    """Delete the jobs record of a publisher whose jobs this node no longer keeps."""

    publisher: PeerId


class KeyGiven(_Effect, frozen=True):
    """A peer that received the key of a private job's unit, and so can read the unit."""

    unit: int
    peer: PeerId


class SaveKeysGiven(_Effect, frozen=True, tag="SaveKeysGiven"):
    """Record who receives unit keys of a private job, before the keys are sent. Idempotent."""

    job: JobId
    rows: tuple[KeyGiven, ...]


class SaveDelegation(_Effect, frozen=True, tag="SaveDelegation"):
    """Record that a private job's delegate holds the job's secret, replacing the earlier record.

    At the delegate, ``box`` is the encrypted secret. At the publisher it is empty, and ``listed``
    says whether the publisher knows every peer that the delegate gave keys to.
    """

    job: JobId
    box: bytes
    listed: bool


class ForgetJob(_Effect, frozen=True, tag="ForgetJob"):
    """Delete a job's frames, seeds, snapshots and unit ledger; an own job becomes ``removed``.

    Reputation updates, receipts and earnings stay.
    """

    job: JobId


class DeleteJob(_Effect, frozen=True, tag="DeleteJob"):
    """Delete another publisher's job after ``ForgetJob``, unless it has receipts or energy figures.

    Does nothing to an own, an active or an unknown job.
    """

    job: JobId


Write = (
    SaveJob
    | CloseJob
    | SaveFrame
    | SaveUnits
    | SaveSeed
    | SaveReputationUpdates
    | SaveAudits
    | SaveRecords
    | SaveEarnings
    | SaveReceipt
    | SaveSpent
    | SaveSnapshot
    | SaveVisitor
    | SaveProof
    | SaveRequirement
    | SaveMembers
    | SaveAcceptance
    | DropAcceptance
    | SaveJobsRecord
    | ForgetJobsRecord
    | SaveKeysGiven
    | SaveDelegation
    | ForgetJob
    | DeleteJob
)

# ---- acts ------------------------------------------------------------------------------------


class Sign(_Effect, frozen=True, tag="Sign"):
    """Sign a body with the node's key.

    The runtime feeds it back before any other event, as if received from the node's own id. The
    core then saves and sends it.
    """

    body: SignedBody


class Send(_Effect, frozen=True, tag="Send"):
    """Send a stream message to ``peers`` (sorted). Anti-entropy repairs a lost one."""

    peers: tuple[PeerId, ...]
    message: Message


class SendFrames(_Effect, frozen=True, tag="SendFrames"):
    """Send ``peer`` one author's stored frames of a shard, numbered ``first`` to ``end - 1``."""

    peer: PeerId
    job: JobId
    author: PeerId
    incarnation: int
    first: int
    end: int
    shard: int = 0


class LoadFrames(_Effect, frozen=True, tag="LoadFrames"):
    """Read an archived job's seeds and frames from the store, and report ``FramesLoaded``.

    For a ``kept`` job, report ``JobRestored`` first.
    """

    job: JobId
    kept: bool = False


class TellSpent(_Effect, frozen=True, tag="TellSpent"):
    """Report an ended job's energy to its publisher, if allowed and not above ``most_uj``."""

    peer: PeerId
    job: JobId
    most_uj: int


class SendReceipts(_Effect, frozen=True, tag="SendReceipts"):
    """Send ``peer`` its stored receipts for the last ``most`` own jobs that it earned in."""

    peer: PeerId
    most: int


class Gossip(_Effect, frozen=True, tag="Gossip"):
    """Gossip a manifest or a closure to the whole network."""

    sealed: Sealed


class PublishRecord(_Effect, frozen=True, tag="PublishRecord"):
    """Put a jobs record into the DHT."""

    sealed: Sealed


class Report(_Effect, frozen=True, tag="Report"):
    """Apply a verdict to the score of the peer that sent a message."""

    peer: PeerId
    verdict: Verdict


class Leave(_Effect, frozen=True, tag="Leave"):
    """Disconnect a peer without penalty once its messages are sent, and refuse it for a while.

    One that may soon return upgraded is refused only ``briefly``.
    """

    peer: PeerId
    briefly: bool = False


class Reconsider(_Effect, frozen=True, tag="Reconsider"):
    """Apply a changed membership list: disconnect non-members at once, and dial new members."""


class Watch(_Effect, frozen=True, tag="Watch"):
    """Detect within 10 s if one of these claim holders (sorted) stops. Replaces the last list."""

    peers: tuple[PeerId, ...]


class PeerTarget(_Effect, frozen=True):
    """A request for connections to ``peers`` providers of the DHT key ``key``.

    With ``provide``, this node provides the key too. ``here`` are the providers already connected,
    and ``whom`` are further specific peers to connect to. With ``callers``, short-lived inbound
    connections rotate through the slots that no target needs. The peers in ``avoid`` are
    disconnected and refused.
    """

    key: bytes
    peers: int
    provide: bool
    here: tuple[PeerId, ...] = ()
    whom: tuple[PeerId, ...] = ()
    callers: bool = False
    avoid: tuple[PeerId, ...] = ()


class SetPeerTargets(_Effect, frozen=True, tag="Attend"):
    """Replace the connection targets, which keep the members of a shard connected."""

    wants: tuple[PeerTarget, ...]


class OpenJob(_Effect, frozen=True, tag="OpenJob"):
    """Fetch and check the model and unit table. Answered by JobOpened or JobUnavailable."""

    job: JobId
    manifest: AnyManifest
    sources: tuple[PeerId, ...]


class Execute(_Effect, frozen=True, tag="Execute"):
    """Fetch a unit's input and execute it. ``draft`` is a peer's answer to check, not regenerate.

    A volunteer finds the input by ``input_routes``, and a publisher that lacks it at ``sources``.

    Exactly one UnitExecuted, UnitFaulted or UnitUnavailable follows, unless the unit is withdrawn.

    With ``cores``, the unit belongs to the publisher's own share of a job that has ``left_ms`` of
    work left. Such units take that many cores at most, and other executions go first.
    """

    job: JobId
    unit: int
    sources: tuple[PeerId, ...]
    draft: bytes = b""
    cores: int = 0
    left_ms: int = 0


class Withdraw(_Effect, frozen=True, tag="Withdraw"):
    """Cancel queued executions of these units; with ``kill``, running ones too."""

    job: JobId
    units: tuple[int, ...]
    kill: bool


class ShutJob(_Effect, frozen=True, tag="ShutJob"):
    """Stop a job's work and its sandbox. Unless ``keep``, delete all its blobs but the model.

    A job that is ``KEPT`` also keeps its outputs. Those in ``unpin`` may be evicted from now on.
    """

    job: JobId
    keep: bool
    unpin: tuple[Cid, ...] = ()


class SetPaused(_Effect, frozen=True, tag="SetPaused"):
    """Freeze or thaw untrusted sandboxes (``kill``: end them). None starts while paused."""

    paused: bool
    kill: bool = False


class Fetch(_Effect, frozen=True, tag="Fetch"):
    """Fetch a blob from one of ``sources`` and pin it for the job.

    Without sources it is looked for on disk, and its length may be 0 for unknown.
    """

    job: JobId
    ref: BlobRef
    sources: tuple[PeerId, ...]


class Challenge(_Effect, frozen=True, tag="Challenge"):
    """Ask ``peer`` privately for a random range of a local blob. Answered by ChallengeAnswered."""

    job: JobId
    digest: Digest
    length: int
    peer: PeerId


class MakeCommitments(_Effect, frozen=True, tag="MakeCommitments"):
    """Draw a seed and commit to these durably stored outputs.

    Answered by CommitmentsMade, and by UnitUnavailable for each output that cannot be read.
    """

    job: JobId
    items: tuple[RevealItem, ...]


class OpenedCommitment(_Effect, frozen=True):
    """A peer's commitment, with the seed that it revealed."""

    unit: int
    attempt: int
    peer: PeerId
    seed: bytes
    commitment: bytes


class CheckCommitments(_Effect, frozen=True, tag="CheckCommitments"):
    """Verify commitments against a stored output. CommitmentsChecked always follows."""

    job: JobId
    digest: Digest
    items: tuple[OpenedCommitment, ...]


class Prove(_Effect, frozen=True, tag="Prove"):
    """Pair a stored frame with ``other`` as a proof. ProofReceived follows if it is found."""

    job: JobId
    author: PeerId
    incarnation: int
    sequence: int
    other: Sealed
    shard: int = 0


class Compare(_Effect, frozen=True, tag="Compare"):
    """Fetch a peer's output and compare it with the local output ``own``. Answered by Compared.

    A publisher states whether the outputs are ``batched``, since its job may not be open.
    """

    job: JobId
    unit: int
    candidate: BlobRef
    own: Digest
    sources: tuple[PeerId, ...]
    batched: bool = False


class CheckItems(_Effect, frozen=True, tag="CheckItems"):
    """Check items of a unit's output ``digest``, which is here. A plain unit has one item.

    The output is parsed, and ``items``, which are positions in it, are executed and compared. A
    check with ``failures`` is a *screening*: it first executes every item that is marked as failed
    or has an unexpected shape, and in a job with audits it brings the unit's input here from
    ``sources``. The runtime answers with ItemsChecked.

    If the unit's ``layout`` counts rows, ``items`` are positions among its rows.
    """

    job: JobId
    unit: int
    digest: Digest
    items: tuple[int, ...]
    failures: bool
    sources: tuple[PeerId, ...] = ()
    layout: RowLayout = NO_ROWS


class AskKeys(_Effect, frozen=True, tag="AskKeys"):
    """Ask ``peer`` for the keys of these units of a private job."""

    job: JobId
    peer: PeerId
    units: tuple[int, ...]


class GiveKeys(_Effect, frozen=True, tag="GiveKeys"):
    """Send ``peer`` the keys of these units, encrypted for ``recipient``.

    ``salt`` is the manifest's. A delegate passes ``secret``: the job's secret, encrypted for it.
    """

    job: JobId
    peer: PeerId
    recipient: bytes
    units: tuple[int, ...]
    salt: bytes
    secret: bytes = b""


class HandSecret(_Effect, frozen=True, tag="HandSecret"):
    """Send an own private job's secret to its delegate; ask for the readers after ``rows``."""

    job: JobId
    peer: PeerId
    salt: bytes
    rows: int


class Unlock(_Effect, frozen=True, tag="Unlock"):
    """Resume the units whose keys are in ``box``. UnitUnavailable follows for each unusable key."""

    job: JobId
    units: tuple[int, ...]
    box: bytes


class KeepDescription(_Effect, frozen=True, tag="KeepDescription"):
    """Write the project's newest description to its file, and dial its addresses.

    It is no :class:`Write`: the owner signed it, so a copy that a crash loses comes back.
    """

    description: Sealed


class KeepName(_Effect, frozen=True, tag="KeepName"):
    """Remember the display name of ``peer``, or forget it if ``name`` is empty."""

    peer: PeerId
    name: str


class KeepStatements(_Effect, frozen=True, tag="KeepStatements"):
    """Store the statements of the listed publisher ``peer``, then answer with StatementsHeld."""

    peer: PeerId
    after: int
    statements: tuple[VerifiedStatement, ...]


class KeepFigures(_Effect, frozen=True, tag="KeepFigures"):
    """Take in a ``FiguresReceived``, without what ``peer`` is not entitled to say."""

    peer: PeerId
    message: StatementsHeld | TaskProgress | Amounts | NameDropped | MachineNamed


class ReviewBans(_Effect, frozen=True, tag="ReviewBans"):
    """Apply the bans again: the owner's list, the hosts' visitors or the description changed."""


class AdmitToTabs(_Effect, frozen=True, tag="AdmitToTabs"):
    """Find out whether visitors may have an open job. Answered by ``TabsAdmitted``."""

    job: JobId


class ForVisitor(_Effect, frozen=True, tag="ForVisitor"):
    """Carry out ``act`` as the visitor ``peer``. Answered by ``FromVisitor``."""

    peer: PeerId
    act: Execute | MakeCommitments | Compare


Act = (
    Sign
    | Send
    | SendFrames
    | LoadFrames
    | SendReceipts
    | TellSpent
    | Gossip
    | PublishRecord
    | Report
    | Reconsider
    | Leave
    | Watch
    | SetPeerTargets
    | OpenJob
    | Execute
    | Withdraw
    | ShutJob
    | SetPaused
    | Fetch
    | Challenge
    | MakeCommitments
    | CheckCommitments
    | Compare
    | CheckItems
    | Prove
    | AskKeys
    | GiveKeys
    | HandSecret
    | Unlock
    | KeepDescription
    | KeepName
    | KeepStatements
    | KeepFigures
    | ReviewBans
    | AdmitToTabs
    | ForVisitor
)
Effect = Write | Act
