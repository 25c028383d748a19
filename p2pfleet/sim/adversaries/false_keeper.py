"""Sign Keep entries for every blob of every job with fresh keys that store nothing."""

from __future__ import annotations

from p2pfleet.core.model.ids import Digest
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.wire.messages import CUSTODY_ITEMS_MAX, Deliver, Frame, Keep
from p2pfleet.sim.machine import Behaviour
from p2pfleet.sim.signatures import peer_of, seal

RENEW_MS = 20_000


class FalseKeeper(Behaviour):
    """Relay the frames of ``COPIES`` new keys before the grace period of the last ones ends.

    Its own key makes no copies either.
    """

    def keeps(self, digest: Digest) -> bool:
        return False

    def started(self) -> None:
        self.machine.world.kernel.later(RENEW_MS, self._sign, self.machine.life)

    def _sign(self, life: int) -> None:
        machine = self.machine
        if life != machine.life or machine.node is None:
            return
        kernel, peers = machine.world.kernel, machine.node.membership.present()
        for job in machine.node.jobs.values() if self.active else ():
            digests = sorted({*job.custody.inputs, *job.custody.outputs})[:CUSTODY_ITEMS_MAX]
            for number in range(COPIES if digests else 0):
                key = peer_of(f"{machine.name}, keeper {number} at {kernel.now}")
                frame = Frame(job.manifest.network, job.id, key, 1, 0, (Keep(tuple(digests)),))
                machine.send(peers, Deliver(seal(frame)))
        kernel.later(RENEW_MS, self._sign, life)
