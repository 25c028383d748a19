"""Make the links of a scenario's cars follow their days, and record each trip.

A car's node moves by its own script. The emulator does what the world would: it drops all of the
car's packets without notice, and gives it other addresses when it returns.
"""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from p2pfleet.adapters.telemetry.car_script import WIFI_RANGE_S, Script, place_at
from p2pfleet.testnet.netns import Host

ASK_EVERY_S = 1.0


class Trip(msgspec.Struct):
    """One absence of node ``car``. Times are seconds since 1970, and ``None`` until it happens.

    Attributes:
        left_from: The car's public address before it left.
        cut_s: When its link was cut.
        seen_s: When node 0 first had a connection from it at a new public address, ``seen_at``.
    """

    car: int
    left_s: float
    left_from: str
    cut_s: float | None = None
    back_s: float | None = None
    seen_s: float | None = None
    seen_at: str = ""

    def covers(self, at_s: float) -> bool:
        """Whether the car was away at that time."""
        return self.left_s <= at_s and (self.back_s is None or at_s < self.back_s)

    def since(self, zero_s: float) -> Trip:
        """Return a copy whose times count from ``zero_s``."""
        times = {name: getattr(self, name) for name in ("left_s", "cut_s", "back_s", "seen_s")}
        shifted = {name: round(at - zero_s, 1) for name, at in times.items() if at is not None}
        return msgspec.structs.replace(self, **shifted)


class Commutes:
    """Follows the ``scripts`` of the cars on ``hosts``, both by node number.

    ``addresses`` returns the multiaddress of each node that is connected to node 0.
    """

    def __init__(
        self,
        scripts: Mapping[int, Script],
        hosts: Sequence[Host],
        addresses: Callable[[], Mapping[int, str]],
    ) -> None:
        self._scripts, self._hosts, self._addresses = scripts, hosts, addresses
        self._latest: dict[int, Trip] = {}
        self._asked_s = 0.0
        self.trips: list[Trip] = []

    def advance(self, wall_s: float) -> list[str]:
        """Cut and restore the links that are due, and describe each departure and return."""
        news = []
        for car, script in self._scripts.items():
            host, trip = self._hosts[car], self._latest.get(car)
            is_home = place_at(script, wall_s) == "parked"
            if trip is None or trip.back_s is not None:
                if not is_home:
                    self._latest[car] = Trip(car, wall_s, host.public_ip)
                    self.trips.append(self._latest[car])
                    news.append(f"car {car} leaves")
            elif is_home:
                trip.back_s = wall_s
                news.append(f"car {car} returns, at {_come_back(host)}")
            elif trip.cut_s is None and wall_s >= trip.left_s + WIFI_RANGE_S:
                trip.cut_s = wall_s
                host.connect(False)
        self._look_for_returned(wall_s)
        return news

    def _look_for_returned(self, wall_s: float) -> None:
        unseen = [one for one in self._latest.values() if one.back_s and one.seen_s is None]
        if not unseen or wall_s < self._asked_s + ASK_EVERY_S:
            return
        self._asked_s, addresses = wall_s, self._addresses()
        for trip in unseen:
            ip = self._hosts[trip.car].public_ip
            if ip != trip.left_from and addresses.get(trip.car, "").startswith(f"/ip4/{ip}/"):
                trip.seen_s, trip.seen_at = wall_s, ip


def _come_back(host: Host) -> str:
    """Reconnect a host at new addresses, and return the public one."""
    host.renumber()
    if host.router is not None:
        host.router.renumber()
    host.connect(True)
    return host.public_ip
