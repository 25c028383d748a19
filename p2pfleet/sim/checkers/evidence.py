"""Check that every node gets a proof against each equivocator, and none against honest peers."""

from p2pfleet.core import effects as ef
from p2pfleet.core.model.ids import FrameHash, PeerId
from p2pfleet.core.rules.evidence import fault
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.sim.checkers.checker import Checker
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.disk import FrameKey, frame_key
from p2pfleet.sim.machine import Machine
from p2pfleet.sim.signatures import opened

STORIES_UNSEEN_MAX = 8
"""Equivocations that may go unproved, since only a sample of the votes is forwarded."""
SPREADING_MS = 10_000


class Evidence(Checker):
    """Compares the frames with equal author and sequence number that honest machines store."""

    name = "evidence"
    looks_at = (ef.SaveFrame,)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.frames: dict[FrameKey, dict[FrameHash, VerifiedFrame]] = {}
        self.stories: dict[PeerId, list[int]] = {}

    def synced(self, machine: Machine, write: ef.Write) -> None:
        if not machine.honest:
            return
        assert isinstance(write, ef.SaveFrame)
        verified = opened(write.frame, VerifiedFrame)
        known = self.frames.setdefault(frame_key(verified.frame), {})
        if verified.hash not in known:
            if any(fault(verified, other) for other in known.values()):
                self._two(verified.author)
            known[verified.hash] = verified

    def _two(self, author: PeerId) -> None:
        machine = self.cluster.world.party(author)
        if machine.honest:
            self.violated(machine.name, "an honest machine equivocated")
        self.stories.setdefault(author, []).append(self.cluster.kernel.now)

    def at_end(self) -> None:
        enough = self.cluster.kernel.now - SPREADING_MS
        for author, times in sorted(self.stories.items()):
            if len(times) <= STORIES_UNSEEN_MAX or times[STORIES_UNSEEN_MAX] > enough:
                continue
            name = self.cluster.world.party(author).name
            for machine in self.cluster.machines:
                if machine.on and machine.honest and author not in machine.disk.proofs:
                    text = f"has no proof against {name}, which equivocated"
                    self.violated(machine.name, text)
