"""Build a scenario's hosts and links: one host per node and one for the publisher."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from p2pfleet.local.cluster import PEERS_WANTED, Seat
from p2pfleet.testnet.netns import Host, Internet, Router
from p2pfleet.testnet.scenarios.groups import PUBLISHER, Link, members
from p2pfleet.testnet.scenarios.scenario import NetworkScenario

PORT = 4001
_ANY_ADDRESS = "0.0.0.0"  # noqa: S104  (inside an emulated host)


@dataclass(frozen=True)
class ScenarioHosts:
    """A scenario's hosts: ``nodes`` by number, and ``groups`` by name, with the publisher."""

    internet: Internet
    nodes: tuple[Host, ...]
    publisher: Host
    groups: dict[str, tuple[Host, ...]]
    cars: range = range(0)

    @property
    def seats(self) -> tuple[Seat, ...]:
        """Where the nodes run. A car listens on all addresses, because its own one changes."""
        return tuple(
            Seat(_ANY_ADDRESS, PORT, host.command) if number in self.cars else _seat(host)
            for number, host in enumerate(self.nodes)
        )

    @property
    def publisher_seat(self) -> Seat:
        return _seat(self.publisher)

    @property
    def peers(self) -> int:
        """The peers to wait for at each node, limited by the number of dialable nodes."""
        return min(PEERS_WANTED, max(1, sum(host.router is None for host in self.nodes) - 1))

    def of(self, names: Iterable[str]) -> list[Host]:
        """The hosts of several groups."""
        return [host for name in names for host in self.groups[name]]

    def sent_bytes(self) -> list[int]:
        """What each host has sent so far, the publisher last."""
        return [host.traffic().sent_bytes for host in (*self.nodes, self.publisher)]


def _seat(host: Host) -> Seat:
    return Seat(host.ip, PORT, host.command)


@contextmanager
def scenario_hosts(plan: NetworkScenario) -> Iterator[ScenarioHosts | None]:
    """Yield the scenario's hosts, or ``None`` if it runs on loopback.

    Raises :class:`P2pfleetError` if this machine cannot emulate hosts.
    """
    if plan.network != "namespaces":
        yield None
        return
    with Internet(plan.seed) as internet:
        nodes: list[Host] = []
        routers: dict[str, Router] = {}

        def build(name: str, link: Link) -> Host:
            if link.nat == "none":
                return internet.host(name, link.weather, lan=link.lan)
            where = f"lan {link.lan}" if link.lan else f"router of {name}"
            if where not in routers:
                routers[where] = internet.router(where, link.nat)
            return internet.host(name, link.weather, behind=routers[where])

        for group in plan.groups:
            nodes += [build(f"{group.name} {number}", group) for number in range(group.count)]
        publisher = build(PUBLISHER, plan.publisher)
        groups = {
            name: tuple(nodes[number] for number in numbers)
            for name, numbers in members(plan.groups).items()
        }
        groups[PUBLISHER] = (publisher,)
        yield ScenarioHosts(internet, tuple(nodes), publisher, groups, plan.car_numbers)
