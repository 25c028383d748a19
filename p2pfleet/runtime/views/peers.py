"""Describe peers, their reputations and their bans."""

from p2pfleet.core.model.ids import JobId, PeerId, peer_text
from p2pfleet.core.model.record import family
from p2pfleet.core.rules.reputation import CAUGHT, DIFFERED, is_trusted, on_probation, score
from p2pfleet.core.rules.terms import TRUSTED_STOP, trusted_checks
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.ports.network import Ban, Connected
from p2pfleet.ports.replies.peers import BanView, EventView, PeerView, RecordView

MEANINGS = {
    "matched": "its answer was certified",
    "confirmed": "its answer was certified, and would have been without its vote",
    "audited": "the publisher ran the unit, or a sample of it, and got the same answer",
    "ringer": "it matched an answer that the publisher knew in advance",
    "contradicted": "another answer was certified",
    "failed audit": "the publisher ran the unit, or a sample of it, and got a different answer",
    "failed ringer": "it contradicted an answer that the publisher knew in advance",
    "false commitment": "it voted for an output that it had not committed to",
    "differed": "the publisher's own execution disagreed, possibly because of hardware differences",
}


def record_view(reputations: ReputationTable, peer: PeerId, wall_ms: int = 0) -> RecordView:
    """Describe a peer's reputation over all model classes, and any proven fault."""
    record = reputations.record(peer)
    classes = sorted(name for name, other in reputations.current if other == peer)
    votes = any(reputations.served(peer, name, wall_ms) for name in classes or [""])
    trusted = is_trusted(record, trusted_checks(TRUSTED_STOP)) and peer not in reputations.visitors
    status = "on probation" if on_probation(record) else "trusted" if trusted else "newcomer"
    status = "own machine" if peer in reputations.own_machines() else status
    checks = {name: reputations.record(peer, name).checks for name in classes}
    if default := [checks[name] for name in classes if family(name) == "any"]:
        checks["any"] = max(default)
    return {
        "peer": peer_text(peer),
        "agreed": record.agreed,
        "contradicted": record.contradicted,
        "score": round(score(record), 4),
        "vote": votes,
        "status": status if votes else "ignored",
        "checks": checks,
        "fault": reputations.proved.get(peer),
    }


def story_view(story: list[tuple[JobId, int, str, int]]) -> list[EventView]:
    """Describe the updates of a peer's reputation, oldest first."""
    return [
        {
            "job": job.hex(),
            "unit": unit,
            "event": kind,
            "effect": "lowered" if kind in CAUGHT else "none" if kind == DIFFERED else "raised",
            "meaning": MEANINGS.get(kind, kind),
        }
        for job, unit, kind, _ in story
    ]


def peer_view(node: Node, connected: Connected) -> PeerView:
    """Describe a connected peer: how it was found, its signed record and its reputation here."""
    record = node.membership.records.get(connected.peer)
    view = record_view(node.reputations, connected.peer)
    described: PeerView = {
        "peer": view["peer"],
        "address": connected.address,
        "roles": [] if record is None else list(record.roles),
        "slots": 0 if record is None else record.slots,
        "software": "" if record is None else record.software,
        "grade": "" if record is None else record.capability.grade,
        "numeric_class": "" if record is None else record.capability.numeric_class.hex(),
        "onnxruntime": "" if record is None else record.capability.onnxruntime,
        "agreed": view["agreed"],
        "contradicted": view["contradicted"],
        "score": view["score"],
    }
    if (origin := connected.origin) is not None:
        described["found_by"] = origin.by
        if origin.through is not None:
            described["found_through"] = peer_text(origin.through)
    return described


def ban_view(ban: Ban) -> BanView:
    """Describe the ban of a peer or an address."""
    return {
        "peer": None if ban.peer is None else peer_text(ban.peer),
        "address": ban.address or None,
        "reason": ban.reason,
        "since_ms": ban.since_ms,
        "until_ms": ban.since_ms + ban.lasts_ms,
        "times": ban.times,
    }
