"""Effects: the actions that the core asks the runtime to perform, in order.

A :class:`Write` is durable before any later effect of the same or a later event is performed, so
nothing is announced before it is stored.
"""

from __future__ import annotations

import msgspec

from p2pfleet.core.errors import Verdict
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.model.record import Record
from p2pfleet.core.wire.messages import Manifest, Message, RevealItem, Sealed, SignedBody


class _Effect(msgspec.Struct, frozen=True):
    pass


# ---- writes ----------------------------------------------------------------------------------


class SaveJob(_Effect, frozen=True, tag="SaveJob"):
    """A job that this node publishes (``own``) or takes notice of."""

    job: JobId
    manifest: Sealed
    own: bool


class CloseJob(_Effect, frozen=True, tag="CloseJob"):
    """The job needs no more work. ``state``: completed, cancelled, expired."""

    job: JobId
    state: str
    closure: Sealed | None


class SaveFrame(_Effect, frozen=True, tag="SaveFrame"):
    """A verified frame of a job that matters to this node. Saving it twice changes nothing."""

    job: JobId
    frame: Sealed


class UnitRow(_Effect, frozen=True):
    """The ledger line of one unit.

    ``state``: certified, settled, contested, failed, or open again. ``detail``: the canonical
    certificate, or for a failed unit the reason as UTF-8.
    """

    unit: int
    state: str
    detail: bytes


class SaveUnits(_Effect, frozen=True, tag="SaveUnits"):
    """Ledger lines; each replaces the unit's earlier one."""

    job: JobId
    rows: tuple[UnitRow, ...]


class OwnSeed(_Effect, frozen=True):
    """What this node needs to reveal one entry of commitments: the seed, and its own answers."""

    seed_hash: bytes
    seed: bytes
    items: tuple[RevealItem, ...]


class SaveSeed(_Effect, frozen=True, tag="SaveSeed"):
    """A seed of this node's own, before anything that was committed to with it is announced."""

    job: JobId
    seed: OwnSeed


class ReputationUpdate(_Effect, frozen=True):
    """What one unit means for a peer's record; ``kind`` as in ``rules.reputation``."""

    unit: int
    peer: PeerId
    kind: str


class SaveReputationUpdates(_Effect, frozen=True, tag="SaveMoves"):
    """Moves of records by a job of this node's own. Of one (job, unit, peer) the last one counts;
    an empty ``kind`` takes it back. They are part of the totals once the job has ended."""

    job: JobId
    rows: tuple[ReputationUpdate, ...]


class SaveAudits(_Effect, frozen=True, tag="SaveAudits"):
    """The audit counts of a job of this node's own; they replace the earlier ones."""

    job: JobId
    tally: AuditTally


class RecordRow(_Effect, frozen=True):
    """A peer's record in a class of models over all jobs that have ended."""

    model_class: str
    peer: PeerId
    record: Record


class SaveRecords(_Effect, frozen=True, tag="SaveRecords"):
    """Totals; each replaces the earlier one of its (class, peer)."""

    rows: tuple[RecordRow, ...]


class Earning(_Effect, frozen=True):
    """What one settled unit earned one volunteer."""

    unit: int
    peer: PeerId
    credit: int


class SaveEarnings(_Effect, frozen=True, tag="SaveEarnings"):
    """What settled units of a job of this node's own earned. Each (job, unit, peer) earns once."""

    job: JobId
    rows: tuple[Earning, ...]


class SaveReceipt(_Effect, frozen=True, tag="SaveReceipt"):
    """A receipt, of this node's own as a publisher or for it as a volunteer, before it is announced
    or used. Of one (job, peer) the highest number stays."""

    job: JobId
    receipt: Sealed


class SaveSpent(_Effect, frozen=True, tag="SaveSpent"):
    """What ``peer`` tells of the energy that a job of this node's own took. Kept only of who has a
    receipt for the job, and only the first time."""

    job: JobId
    peer: PeerId
    step: int
    measured: bool


class SaveSnapshot(_Effect, frozen=True, tag="SaveSnapshot"):
    """A trust snapshot that weighs votes in a job here."""

    job: JobId
    snapshot: Sealed


class SaveProof(_Effect, frozen=True, tag="SaveProof"):
    """Two frames that prove a fault of ``peer``; of each peer the first proof is kept."""

    peer: PeerId
    first: Sealed
    second: Sealed


class SaveRequirement(_Effect, frozen=True, tag="SaveRequirement"):
    """The newest requirement of the network; it replaces the one before."""

    requirement: Sealed


class SaveMembers(_Effect, frozen=True, tag="SaveMembers"):
    """The newest page of that number of the network's members; it replaces the one before."""

    page: int
    members: Sealed


class SaveAcceptance(_Effect, frozen=True, tag="SaveAcceptance"):
    """The acceptance of a peer by an invitation's key; it replaces another of the same two."""

    key: PeerId
    peer: PeerId
    acceptance: Sealed


class DropAcceptance(_Effect, frozen=True, tag="DropAcceptance"):
    """An acceptance that was overtaken: the invitation was used up before it."""

    key: PeerId
    peer: PeerId


class SaveJobsRecord(_Effect, frozen=True, tag="SaveJobsRecord"):
    """A publisher's newest record of its jobs; it replaces the one before."""

    record: Sealed


class ForgetJobsRecord(_Effect, frozen=True, tag="ForgetJobsRecord"):
    """No job of this publisher's is kept here any more."""

    publisher: PeerId


class KeyGiven(_Effect, frozen=True):
    """Somebody was given the key of a unit of a private job, and can read it from then on."""

    unit: int
    peer: PeerId


class SaveKeysGiven(_Effect, frozen=True, tag="SaveKeysGiven"):
    """Who is given keys of a private job of this node's own, before they are sent. Saving one
    twice changes nothing."""

    job: JobId
    rows: tuple[KeyGiven, ...]


class SaveDelegation(_Effect, frozen=True, tag="SaveDelegation"):
    """The secret of a private job is with its delegate. There, it lies in ``box``; at the
    publisher that is empty, and ``listed`` says whether all to whom the delegate gave keys are
    known. Replaces what was saved before."""

    job: JobId
    box: bytes
    listed: bool


class ForgetJob(_Effect, frozen=True, tag="ForgetJob"):
    """Drop the frames, seeds, snapshots and the ledger of a job; moves, receipts and earnings stay.

    One of this node's own has the state ``removed`` from then on.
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
)

# ---- acts ------------------------------------------------------------------------------------


class Sign(_Effect, frozen=True, tag="Sign"):
    """Sign this body with the node's key.

    The runtime feeds it back at once, before any other event, as the event of its kind with the
    node's own id as source; from there it is saved and sent.
    """

    body: SignedBody


class Send(_Effect, frozen=True, tag="Send"):
    """Send one stream message to each of these peers (sorted). May be lost: pulls repair it."""

    peers: tuple[PeerId, ...]
    message: Message


class SendFrames(_Effect, frozen=True, tag="SendFrames"):
    """Send ``peer`` the stored frames of an author's incarnation in a shard, from ``first`` below
    ``end``."""

    peer: PeerId
    job: JobId
    author: PeerId
    incarnation: int
    first: int
    end: int
    shard: int = 0


class TellSpent(_Effect, frozen=True, tag="TellSpent"):
    """Tell ``peer``, who published a job that is over, how much energy it took here, if the owner
    lets it be told and it is not above ``most_uj``."""

    peer: PeerId
    job: JobId
    most_uj: int


class SendReceipts(_Effect, frozen=True, tag="SendReceipts"):
    """Send ``peer`` the stored receipts for it of the jobs of this node's own in which it earned
    something, the last ``most`` jobs."""

    peer: PeerId
    most: int


class Gossip(_Effect, frozen=True, tag="Gossip"):
    """Gossip a manifest or a closure to the whole network."""

    sealed: Sealed


class PublishRecord(_Effect, frozen=True, tag="PublishRecord"):
    """Put a jobs record into the DHT."""

    sealed: Sealed


class Report(_Effect, frozen=True, tag="Report"):
    """Hold a verdict against (or for) the peer a message came from."""

    peer: PeerId
    verdict: Verdict


class Leave(_Effect, frozen=True, tag="Leave"):
    """Close the connections to a peer in a moment, when what was sent to it has left, and do not
    take new ones for a while. Nobody is to blame."""

    peer: PeerId


class Reconsider(_Effect, frozen=True, tag="Reconsider"):
    """Who belongs to the closed network has changed: part at once from whoever does not, and dial
    those who do now."""


class Watch(_Effect, frozen=True, tag="Watch"):
    """These peers (sorted) hold claims in a job that this node takes part in: let it be known
    within 10 s that one of them has stopped. It replaces what was asked for before."""

    peers: tuple[PeerId, ...]


class PeerTarget(_Effect, frozen=True):
    """So many ``peers`` that provide a key of the DHT are wanted as connections; ``provide``: this
    node says that it is one of them. ``here`` are those of them that are connected. ``whom`` are
    wanted beside, whether they provide it or not. With ``callers``, peers that call for a moment
    take turns in the connections that are not wanted."""

    key: bytes
    peers: int
    provide: bool
    here: tuple[PeerId, ...] = ()
    whom: tuple[PeerId, ...] = ()
    callers: bool = False


class SetPeerTargets(_Effect, frozen=True, tag="Attend"):
    """Be connected with those who serve the same shards. It replaces what was asked for before."""

    wants: tuple[PeerTarget, ...]


class OpenJob(_Effect, frozen=True, tag="OpenJob"):
    """Get model and unit table and check them; ends in JobOpened or JobUnavailable."""

    job: JobId
    manifest: Manifest
    sources: tuple[PeerId, ...]


class Execute(_Effect, frozen=True, tag="Execute"):
    """Get the input of a unit and run it.

    The runtime answers with exactly one of UnitExecuted, UnitFaulted, UnitUnavailable, unless the
    unit is withdrawn first. ``draft`` is another peer's answer to check instead of generating one.
    """

    job: JobId
    unit: int
    sources: tuple[PeerId, ...]
    draft: bytes = b""


class Withdraw(_Effect, frozen=True, tag="Withdraw"):
    """Do not run these units any more. ``kill``: not even if they are running already."""

    job: JobId
    units: tuple[int, ...]
    kill: bool


class ShutJob(_Effect, frozen=True, tag="ShutJob"):
    """Stop everything for this job and end its child; unless ``keep``, let its blobs be evicted.

    The blobs in ``unpin`` may be evicted in either case.
    """

    job: JobId
    keep: bool
    unpin: tuple[Cid, ...] = ()


class SetPaused(_Effect, frozen=True, tag="SetPaused"):
    """Freeze (or thaw) the children that run strangers' models, and start none while paused.
    ``kill``: end them instead, with whatever they are at."""

    paused: bool
    kill: bool = False


class Fetch(_Effect, frozen=True, tag="Fetch"):
    """Get a blob from one of these peers and keep it for the job."""

    job: JobId
    ref: BlobRef
    sources: tuple[PeerId, ...]


class Challenge(_Effect, frozen=True, tag="Challenge"):
    """Have one peer show a piece, drawn at random, of a blob of ``length`` bytes that is here too.

    The runtime answers with ChallengeAnswered. Nobody else hears of it.
    """

    job: JobId
    digest: Digest
    length: int
    peer: PeerId


class MakeCommitments(_Effect, frozen=True, tag="MakeCommitments"):
    """Draw a seed and commit with it to these outputs, which are durably here.

    The runtime answers with CommitmentsMade for those that it could read, and UnitUnavailable for
    the others.
    """

    job: JobId
    items: tuple[RevealItem, ...]


class OpenedCommitment(_Effect, frozen=True):
    """A commitment of a peer, and the seed that it revealed."""

    unit: int
    attempt: int
    peer: PeerId
    seed: bytes
    commitment: bytes


class CheckCommitments(_Effect, frozen=True, tag="CheckCommitments"):
    """Hold commitments against the output of ``digest``, which is durably here.

    The runtime answers with CommitmentsChecked, also if the output is here no more.
    """

    job: JobId
    digest: Digest
    items: tuple[OpenedCommitment, ...]


class Prove(_Effect, frozen=True, tag="Prove"):
    """Take a stored frame of an author, by its number, together with another one.

    The runtime answers with ProofReceived from the node itself, if the stored frame is there.
    """

    job: JobId
    author: PeerId
    incarnation: int
    sequence: int
    other: Sealed
    shard: int = 0


class Compare(_Effect, frozen=True, tag="Compare"):
    """Get another's output for a unit and compare it with one that is here, ``own``.

    The runtime answers with Compared. A publisher says whether the outputs are ``batched``, since
    its job may not be open.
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
    """

    job: JobId
    unit: int
    digest: Digest
    items: tuple[int, ...]
    failures: bool
    sources: tuple[PeerId, ...] = ()


class AskKeys(_Effect, frozen=True, tag="AskKeys"):
    """Ask ``peer``, the publisher of a private job, for the keys of these units."""

    job: JobId
    peer: PeerId
    units: tuple[int, ...]


class GiveKeys(_Effect, frozen=True, tag="GiveKeys"):
    """Send ``peer`` the keys of these units of a private job, whose manifest has this ``salt``, in
    a box for ``recipient``. The job is this node's own, or its secret is in ``secret``, a box for
    this node's identity."""

    job: JobId
    peer: PeerId
    recipient: bytes
    units: tuple[int, ...]
    salt: bytes
    secret: bytes = b""


class HandSecret(_Effect, frozen=True, tag="HandSecret"):
    """Send ``peer``, the delegate of a private job of this node's own, the job's secret, and ask
    for its readers but for the first ``rows``."""

    job: JobId
    peer: PeerId
    salt: bytes
    rows: int


class Unlock(_Effect, frozen=True, tag="Unlock"):
    """The keys of these units are in ``box``: let those of them go on that wait to be executed.

    The runtime answers for each whose key cannot be had with UnitUnavailable.
    """

    job: JobId
    units: tuple[int, ...]
    box: bytes


Act = (
    Sign
    | Send
    | SendFrames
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
)
Effect = Write | Act
