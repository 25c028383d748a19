"""An emulated internet: one network namespace per host, with configurable links.

    with Internet(seed=7) as internet:
        paula = internet.host("paula")
        home = internet.router("home", "symmetric")
        victor = internet.host("victor", LinkConditions(latency_ms=50, loss=0.02), behind=home)
        node = victor.popen([...])
        internet.cut([paula], [victor])
        internet.heal()

The supervisor removes all namespaces and their processes when the block ends or this process dies.
"""

import ipaddress
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system import HAS_NAMESPACES
from p2pfleet.testnet.netns import enter, kernel
from p2pfleet.testnet.netns.cleanup import end_orphans, mark_of
from p2pfleet.testnet.netns.link_conditions import CLEAR, LinkConditions
from p2pfleet.testnet.netns.requests import (
    AddHost,
    AddRouter,
    Built,
    Connect,
    Count,
    Cut,
    ForwardPort,
    Heal,
    Renumber,
    SetLinkConditions,
    Traffic,
)
from p2pfleet.testnet.netns.supervisor_process import ADVICE, SupervisorProcess
from p2pfleet.testnet.netns.switch import PUBLIC

ROUTERS_MAX = 250
PUBLIC_NETWORK = "198.18.0.0/16"

_PRIVATE_NETWORK = "192.168.{}.0/24"
_CAPABILITIES = {"CAP_NET_ADMIN": 12, "CAP_SYS_ADMIN": 21}

Nat = Literal["cone", "symmetric"]
Command = Sequence[str | os.PathLike[str]]


def obstacle() -> str:
    """Return the reason why this machine cannot emulate hosts, or an empty string."""
    if not HAS_NAMESPACES:
        return "Hosts in network namespaces need Linux."
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    line = next((one for one in status.splitlines() if one.startswith("CapEff:")), "CapEff: 0")
    capabilities = int(line.split()[1], 16)
    lacking = [name for name, bit in _CAPABILITIES.items() if not capabilities >> bit & 1]
    if lacking:
        return f"Hosts in network namespaces need root ({' and '.join(lacking)})."
    if not os.access(kernel.TUN, os.R_OK | os.W_OK):
        return f"Hosts in network namespaces need TUN devices ({kernel.TUN})."
    return ""


def sweep() -> int:
    """Kill the processes left by a killed supervisor, and return their number.

    Its namespaces and devices need no cleanup.
    """
    return end_orphans() if HAS_NAMESPACES else 0


@dataclass(eq=False)
class _Namespace:
    """A host or a router, whose address is ``ip``."""

    _internet: Internet
    _built: Built
    name: str
    ip: str

    @property
    def _path(self) -> str:
        return f"/proc/{self._internet.supervisor.name.pid}/fd/{self._built.namespace}"

    def command(self, arguments: Command) -> list[str]:
        """Return the command line that runs ``arguments`` here."""
        mark = mark_of(self._internet.supervisor.name)
        entering = [sys.executable, "-I", "-S", enter.__file__, self._path, mark]
        return [*entering, *(os.fspath(argument) for argument in arguments)]


@dataclass(eq=False)
class Router(_Namespace):
    """A router with NAT between the devices ``wan`` and ``lan``, and ports of the switch for each.

    Its hosts share a LAN, in which multicast works.
    """

    nat: Nat
    segment: int
    network: ipaddress.IPv4Network
    outside: int
    inside: int
    hosts: list[Host] = field(default_factory=list)

    def forward(self, host: Host, port: int, protocol: Literal["tcp", "udp"] = "tcp") -> None:
        """Forward ``port`` of the router's public address to the same port of ``host``."""
        if host.router is not self:
            raise ValueError(f"{host.name} is not behind {self.name}")
        self._internet.supervisor.order(ForwardPort(self._built.namespace, protocol, port, host.ip))

    def renumber(self) -> None:
        """Give this router a new public address."""
        ip = self._internet.free_address(None)
        self._internet.supervisor.order(Renumber(self.outside, ip))
        self.ip = ip


@dataclass(eq=False)
class Host(_Namespace):
    """A machine with one network device, ``eth0``, at a ``port`` of the switch."""

    weather: LinkConditions
    router: Router | None
    port: int

    @property
    def public_ip(self) -> str:
        """The source address that public hosts see on this host's packets."""
        return self.ip if self.router is None else self.router.ip

    def popen(self, arguments: Command, **options: Any) -> subprocess.Popen[Any]:
        """Start a process in this host; ``options`` are those of :class:`subprocess.Popen`."""
        return subprocess.Popen(self.command(arguments), **options)

    def run(self, arguments: Command, **options: Any) -> subprocess.CompletedProcess[Any]:
        """Run a command on this host and wait for it, as :func:`subprocess.run` does."""
        return subprocess.run(self.command(arguments), check=options.pop("check", False), **options)

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Enter this host with the current thread, to open sockets there. Start no process."""
        with open(self._path, "rb") as namespace, kernel.inside(namespace.fileno()):
            yield

    def change(self, weather: LinkConditions) -> None:
        """Change the conditions of this host's link."""
        self._internet.supervisor.order(SetLinkConditions(self.port, weather))
        self.weather = weather

    def renumber(self) -> str:
        """Give this host a new address, as a provider may overnight, and return it."""
        ip = self._internet.free_address(self.router)
        self._internet.supervisor.order(Renumber(self.port, ip))
        self.ip = ip
        return ip

    def connect(self, connected: bool) -> None:
        """Let this host's packets pass, or drop them all. Its device stays up either way."""
        self._internet.supervisor.order(Connect(self.port, connected))

    def traffic(self) -> Traffic:
        """Return this host's traffic since its creation."""
        return self._internet.supervisor.ask(Count(self.port), Traffic)


class Internet:
    """Hosts with public addresses and routers with hosts behind them, with no route outside.

    ``public`` is the network of public addresses, a /16 or larger. ``seed`` fixes the loss and
    jitter of every link. Several threads may use one instance.
    """

    def __init__(self, seed: int = 0, public: str = PUBLIC_NETWORK) -> None:
        self.supervisor = SupervisorProcess(seed)
        self._public = ipaddress.IPv4Network(public)
        self._used: dict[int, int] = {}
        self.hosts: dict[str, Host] = {}
        self.routers: dict[str, Router] = {}

    # ---- lifetime ------------------------------------------------------------------------

    def __enter__(self) -> Internet:
        self.open()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def open(self) -> None:
        """Kill leftovers of earlier runs, and start the supervisor. Raises without privileges."""
        found = obstacle()
        if found:
            raise P2pfleetError(found, ADVICE)
        sweep()
        self.supervisor.open()

    def close(self) -> None:
        """Kill every process in the hosts, and remove them. Idempotent."""
        self.supervisor.close()

    # ---- building ------------------------------------------------------------------------

    def host(
        self,
        name: str,
        weather: LinkConditions = CLEAR,
        *,
        behind: Router | None = None,
        lan: str = "",
    ) -> Host:
        """Add a host whose link has the conditions ``weather``.

        It gets a public address, or a private one ``behind`` a router. Hosts with the same ``lan``
        or the same router receive each other's multicast.
        """
        self._unused(name)
        if behind is not None and lan:
            raise ValueError("hosts behind a router are on its LAN")
        ip = self.free_address(behind)
        network = self._network(behind)
        order = AddHost(
            address=ip,
            prefix=network.prefixlen,
            segment=PUBLIC if behind is None else behind.segment,
            lan=f"lan {lan}" if lan else "" if behind is None else f"behind {behind.segment}",
            next_hop="" if behind is None else str(behind.network[1]),
            weather=weather,
        )
        built = self.supervisor.ask(order, Built)
        host = self.hosts[name] = Host(self, built, name, ip, weather, behind, built.ports[0])
        if behind is not None:
            behind.hosts.append(host)
        return host

    def router(self, name: str, nat: Nat = "cone", weather: LinkConditions = CLEAR) -> Router:
        """Add a router with a public address, whose public link has the conditions ``weather``."""
        self._unused(name)
        segment = len(self.routers) + 1
        if segment > ROUTERS_MAX:
            raise P2pfleetError(f"At most {ROUTERS_MAX} routers are supported.", "Build fewer.")
        network = ipaddress.IPv4Network(_PRIVATE_NETWORK.format(segment))
        ip = self.free_address(None)
        order = AddRouter(
            outside=ip,
            outside_prefix=self._public.prefixlen,
            inside=str(network[1]),
            inside_prefix=network.prefixlen,
            segment=segment,
            nat=nat,
            weather=weather,
        )
        built = self.supervisor.ask(order, Built)
        outside, inside = built.ports
        self.routers[name] = Router(self, built, name, ip, nat, segment, network, outside, inside)
        return self.routers[name]

    def free_address(self, behind: Router | None) -> str:
        """Return an address that has never been used.

        Each public one gets its own /24 while any is left, since votes from one subnet count less.
        """
        segment = PUBLIC if behind is None else behind.segment
        number = self._used.get(segment, 0)
        network = self._network(behind)
        if behind is None:
            row, subnet = divmod(number, network.num_addresses // 256 - 1)
            offset, full = (subnet + 1) * 256 + row + 1, row >= 254
        else:
            offset, full = number + 2, number + 3 >= network.num_addresses
        if full:
            raise P2pfleetError(f"{network} has no address left.", "Build fewer hosts.")
        self._used[segment] = number + 1
        return str(network[offset])

    def _network(self, behind: Router | None) -> ipaddress.IPv4Network:
        return self._public if behind is None else behind.network

    def _unused(self, name: str) -> None:
        if name in self.hosts or name in self.routers:
            raise ValueError(f"there is a {name} already")

    # ---- partitions ----------------------------------------------------------------------

    def cut(self, *sides: Iterable[Host]) -> None:
        """Drop all packets between different sides until :meth:`heal`.

        A single side is cut off from all other hosts. Otherwise, hosts on no side still reach all.
        Packets in flight arrive. Raises :class:`ValueError` if two sides share a router and any
        side has a host outside it, which could not tell them apart.
        """
        groups = [list(side) for side in sides]
        if len(groups) == 1:
            self.supervisor.order(Cut(self._alone(groups[0])))
        else:
            self.supervisor.order(Cut(tuple(self._ports(group, groups) for group in groups)))

    def heal(self) -> None:
        """Undo every cut."""
        self.supervisor.order(Heal())

    def _alone(self, group: list[Host]) -> tuple[tuple[int, ...], ...]:
        """Return the ports of a group and of the routers only it uses, and all other ports."""
        ports = [host.port for host in group]
        others = [host.port for host in self.hosts.values() if host not in group]
        for router in self.routers.values():
            whole = bool(router.hosts) and all(host in group for host in router.hosts)
            if whole:
                ports += [router.outside, router.inside]
            else:
                others += [router.outside, router.inside]
        return tuple(ports), tuple(others)

    def _ports(self, group: list[Host], groups: list[list[Host]]) -> tuple[int, ...]:
        """Return the ports of a group and of the routers that no other group uses."""
        ports = [host.port for host in group]
        for router in self.routers.values():
            here = any(host.router is router for host in group)
            there = any(host.router is router for one in groups if one is not group for host in one)
            elsewhere = any(host.router is not router for one in groups for host in one)
            if here and there and elsewhere:
                raise ValueError(f"two sides are behind {router.name}, which has one address")
            if here and not there:
                ports.append(router.outside)
        return tuple(ports)
