"""GossipSub peer scoring.

py-libp2p's scorer would penalize an Ignore and overlook a bad signature, so it is fed the
validator's verdicts (:meth:`Score.judged`) and the peer's Rejects from other protocols.

Signs and caps follow py-libp2p 0.8.1, not the specification: penalties are *subtracted*, so their
weights are positive, and caps default to 0, so a weight without a cap has no effect. A first
delivery earns half a point, up to 10. A Reject costs 10: on this topic for some minutes, and
globally while it counts towards a ban. Grafting after a prune costs points above a threshold that
honest peers do not reach. Sharing an address costs nothing; addresses have their own limits.
"""

from collections.abc import Callable
from typing import Any

from libp2p.pubsub.score import PeerScorer, ScoreParams, TopicScoreParams

from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.core.errors import Accept, Reject, Verdict
from p2pfleet.core.model.ids import PeerId

GOSSIP_FROM = -20.0
"""Below this score, a peer is sent no message ids."""
GRAYLIST_FROM = -40.0
"""Below this score, a peer is pruned from the mesh and cannot graft."""
PUBLISH_FROM = -100.0
"""Below this score, no message is accepted from a peer or sent to it. A fast offender is banned
first; this catches slow ones."""

_REJECT = 10.0
_HALF_LIFE_240S = 0.99712


def parameters(rejects: Callable[[PeerId], int]) -> ScoreParams:
    """Return the scorer's parameters. ``rejects`` counts a peer's Rejects towards a ban."""

    def elsewhere(identity: Any) -> float:
        peer = peer_of(identity)
        return 0.0 if peer is None else -float(rejects(peer))

    return ScoreParams(
        p2_first_message_deliveries=TopicScoreParams(weight=0.5, cap=20.0, decay=0.99),
        p4_invalid_messages=TopicScoreParams(weight=_REJECT, cap=20.0, decay=_HALF_LIFE_240S),
        p5_behavior_penalty_weight=1.0,
        p5_behavior_penalty_threshold=40.0,
        p5_behavior_penalty_decay=0.99,
        p6_appl_slack_weight=_REJECT / 4,
        gossip_threshold=GOSSIP_FROM,
        publish_threshold=PUBLISH_FROM,
        graylist_threshold=GRAYLIST_FROM,
        # Peer exchange is not used.
        accept_px_threshold=float("inf"),
        app_specific_score_fn=elsewhere,
    )


class Score:
    """The scores of one topic's peers."""

    def __init__(self, scorer: PeerScorer, topic: str) -> None:
        self._scorer = scorer
        self._topics = [topic]

    def of(self, identity: Any) -> float:
        """The score of a peer now."""
        return float(self._scorer.score(identity, self._topics))

    def graylisted(self, identity: Any) -> bool:
        """Whether a peer's score is too low for the mesh."""
        return self.of(identity) < GRAYLIST_FROM

    def heard(self, identity: Any) -> bool:
        """Whether a peer's score is high enough for its messages to be accepted."""
        return self.of(identity) >= PUBLISH_FROM

    def fade(self) -> None:
        """Decay all scores by one heartbeat."""
        self._scorer.on_heartbeat()

    def judged(self, identity: Any, verdict: Verdict) -> None:
        """Score the first delivery of an announcement by its verdict; an Ignore changes nothing."""
        if isinstance(verdict, Accept):
            self._scorer.on_first_delivery(identity, self._topics[0])
        elif isinstance(verdict, Reject):
            self._scorer.on_invalid_message(identity, self._topics[0])
