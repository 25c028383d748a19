"""Fill every peer's table of open jobs with jobs whose blobs do not exist, one per fresh key."""

from __future__ import annotations

from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import Exact, FixedQuorum, Limits
from p2pfleet.core.state.node.job_registry import JOBS_MAX
from p2pfleet.core.wire.messages import Deliver, Manifest
from p2pfleet.sim.compute import NETWORK
from p2pfleet.sim.machine import Behaviour
from p2pfleet.sim.signatures import peer_of, seal

HOUR_MS = 3_600_000


class JobFlooder(Behaviour):
    """Send ``rate`` of a full table once, ``after_ms`` after the machine starts."""

    def started(self) -> None:
        self.machine.world.kernel.later(self.machine.kind.after_ms, self._flood, self.machine.life)

    def _flood(self, life: int) -> None:
        machine = self.machine
        if life != machine.life or machine.node is None:
            return
        issued_ms = machine.clock.wall(machine.world.kernel.now)
        missing = cid_of(b"a blob that nobody has")
        for number in range(round(machine.kind.rate * JOBS_MAX)):
            manifest = Manifest(
                network=NETWORK,
                publisher=peer_of(f"{machine.name}, publisher {number}"),
                name="flood",
                model=missing,
                model_bytes=1,
                table=missing,
                table_bytes=1,
                units=1,
                total_bytes=1,
                limits=Limits(2**28, 1_000, 1_000),
                comparison=Exact(),
                stop=FixedQuorum(2, 8),
                shards=1,
                lease_ms=10_000,
                issued_ms=issued_ms,
                expires_ms=issued_ms + HOUR_MS,
                salt=bytes(16),
            )
            machine.send(machine.node.membership.present(), Deliver(seal(manifest)))
