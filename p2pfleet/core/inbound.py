"""Map messages and signed bodies to events, for the runtime and the simulator alike."""

from collections.abc import Callable

from p2pfleet.core import events as ev
from p2pfleet.core.errors import Ignore, Reject
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire import verified as vf


def message_event(
    peer: PeerId, message: ms.Message, verify: Callable[[ms.Sealed], vf.Verified]
) -> ev.Event | Ignore | Reject:
    """Return the event for a peer's message, or the verdict on it. ``verify`` may raise."""
    match message:
        case ms.Deliver(sealed=sealed):
            return body_event(peer, verify(sealed))
        case ms.Goodbye(oldest=oldest, newest=newest):
            return ev.VersionsDiffer(peer, oldest, newest, told=True)
        case ms.Hello(record=sealed):
            record = verify(sealed)
            if not isinstance(record, vf.VerifiedRecord) or record.record.peer != peer:
                return Reject("the record in the hello is not the sender's own")
            return ev.HelloReceived(peer, record)
        case ms.JobsSummary(open=open_jobs, closed=closed):
            return ev.JobsSummaryReceived(peer, open_jobs, closed)
        case ms.FramesSummary(job=job, positions=positions, snapshot=snapshot):
            scope = message.shard, message.serving, message.whole, message.direct
            return ev.FramesSummaryReceived(peer, job, positions, snapshot, *scope)
        case ms.Follow():
            return ev.FollowRequested(peer, message)
        case ms.Sync():
            return ev.SyncRequested(peer, message)
        case ms.Synced():
            return ev.SyncAnswered(peer, message)
        case ms.ShardsSummary(job=job, rows=rows):
            return ev.ShardsSummaryReceived(peer, job, rows)
        case ms.Wanted(job=job, units=units):
            return ev.WantedReceived(peer, job, units)
        case ms.Excluded(job=job, peers=peers):
            return ev.ExcludedReceived(peer, job, peers)
        case ms.Banned(job=job, peers=peers):
            return ev.BannedReceived(peer, job, peers)
        case ms.Leaving(job=job):
            return ev.PublisherLeaving(job, peer)
        case ms.Halt(job=job):
            return ev.HaltReceived(peer, job)
        case ms.OfferWanted():
            return ev.OfferRequested(peer)
        case ms.Offer():
            return ev.OfferReceived(peer, message)
        case ms.TabsOffer():
            return ev.TabsOfferReceived(peer, message)
        case ms.HostState():
            return ev.HostStateReceived(peer, message)
        case ms.Places():
            return ev.PlacesReceived(peer, message)
        case ms.KeptBans(before_ms=before_ms, bans=sealed):
            if not isinstance(bans := verify(sealed), vf.VerifiedBanList):
                return Reject("kept bans that are no list of bans")
            return ev.BanListReceived(peer, bans, before_ms)
        case ms.Blocks():
            return ev.BlocksReceived(peer, message)
        case ms.Spent(job=job, step=step, measured=measured):
            return ev.SpentReceived(peer, job, step, measured)
        case ms.Named(name=name):
            return ev.NameReceived(peer, name)
        case (
            ms.StatementsHeld()
            | ms.TaskProgress()
            | ms.Amounts()
            | ms.NameDropped()
            | ms.MachineNamed()
        ):
            return ev.FiguresReceived(peer, message)
        case ms.Statements(after=after, statements=sent):
            opened = tuple(v for v in map(verify, sent) if isinstance(v, vf.VerifiedStatement))
            if len(opened) < len(sent):
                return Reject("another body among statements of work")
            return ev.StatementsReceived(peer, after, opened)
        case ms.Succession(changes=changes, description=description):
            whole = vf.with_changes(verify(description), map(verify, changes))
            return ev.DescriptionReceived(peer, whole)
        case ms.KeysWanted(job=job, recipient=recipient, units=units):
            return ev.KeysRequested(peer, job, recipient, units)
        case ms.UnitKeys(job=job, units=units, box=box):
            return ev.KeysReceived(peer, job, units, box)
        case ms.Entrust(job=job, box=box, rows=rows):
            return ev.SecretReceived(peer, job, box, rows)
        case ms.Entrusted():
            return ev.DelegateAnswered(peer, message)
        case ms.RosterSummary():
            return ev.RosterSummaryReceived(peer, message)
        case ms.Proof(first=first, second=second):
            one, two = verify(first), verify(second)
            if not isinstance(one, vf.VerifiedFrame) or not isinstance(two, vf.VerifiedFrame):
                return Reject("a proof that is not made of two frames")
            return ev.ProofReceived(peer, one, two)


def body_event(peer: PeerId, verified: vf.Verified, gossiped: bool = False) -> ev.Event | Ignore:
    """Return the event for a signed body that ``peer`` delivered."""
    match verified:
        case vf.VerifiedFrame():
            return ev.FrameReceived(peer, verified)
        case vf.VerifiedManifest():
            return ev.ManifestReceived(peer, verified, gossiped)
        case vf.VerifiedClosure():
            return ev.ClosureReceived(peer, verified)
        case vf.VerifiedRequirement():
            return ev.RequirementReceived(peer, verified)
        case vf.VerifiedBanList():
            return ev.BanListReceived(peer, verified)
        case vf.VerifiedVisitor():
            return ev.VisitorReceived(peer, verified)
        case vf.VerifiedDescription():
            return ev.DescriptionReceived(peer, verified)
        case vf.VerifiedSnapshot():
            return ev.SnapshotReceived(peer, verified)
        case vf.VerifiedJobsRecord():
            return ev.JobsRecordReceived(peer, verified)
        case vf.VerifiedReceipt():
            return ev.ReceiptReceived(peer, verified)
        case vf.VerifiedMembers():
            return ev.MembersReceived(peer, verified)
        case vf.VerifiedAcceptance():
            return ev.AcceptanceReceived(peer, verified)
        case vf.VerifiedRecord():
            return ev.RecordReceived(peer, verified)
        case vf.VerifiedStatement():
            return Ignore("a statement of work outside its sequence")
        case vf.VerifiedKeyChange():
            return Ignore("a key change outside its chain")
        case vf.VerifiedInvitation() | vf.VerifiedAdmission():
            return Ignore("an invitation outside a handshake")


def signed_event(me: PeerId, verified: vf.Verified) -> ev.Event:
    """Return the event that gives the core back a body that it asked to have signed."""
    if isinstance(verified, vf.VerifiedRecord):
        return ev.RecordSigned(verified)
    event = body_event(me, verified)
    assert not isinstance(event, Ignore), "the core signs no invitations"
    return event
