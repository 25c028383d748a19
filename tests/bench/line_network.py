"""Real nodes in network namespaces, joined by a kernel bridge whose links ``tc`` shapes.

Needs root and iproute2. The links have no latency, and the counters see a burst of packets as one:
a real line adds about 4 % of headers.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from p2pfleet.local.cluster import LocalNetwork, Seat
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.netns import Host, Internet
from tests.support.waiting import wait_until

UP_MBIT, DOWN_MBIT = 20, 100
DEVICE = "fast"


def bridged_hosts(
    internet: Internet, count: int, up: str = "", down: str = ""
) -> list[tuple[Host, str]]:
    """Return hosts and their addresses. ``up`` and ``down`` are the parameters of tc-tbf."""

    def on(host: Host, command: str) -> None:
        host.run(command.split(), check=True)

    switch = internet.host("switch")
    on(switch, "ip link add name bridge0 up type bridge")
    found = []
    for number in range(count):
        host, address = internet.host(name := f"node{number}"), f"198.19.{number + 1}.1"
        namespace = host.command([])[4]
        on(switch, f"ip link add name {name} type veth peer name {DEVICE} netns {namespace}")
        on(switch, f"ip link set dev {name} master bridge0 up")
        on(host, f"ip address add {address}/16 dev {DEVICE}")
        on(host, f"ip link set dev {DEVICE} up")
        on(host, "ip link set dev eth0 down")  # or nodes could go round the shaped link
        for end, device, shape in ((host, DEVICE, up), (switch, name, down)):
            if shape:
                on(end, f"tc qdisc add dev {device} root tbf {shape}")
        found.append((host, address))
    return found


def on_cores(cores: Sequence[int], command: Sequence[object]) -> list[str]:
    """Return the command line that runs ``command`` on these cores only; without any, on all."""
    pinned = ["taskset", "-c", ",".join(map(str, cores))] if cores else []
    return [*pinned, *map(str, command)]


@dataclass(frozen=True)
class Line:
    """Node 0 is the bootstrap node and a publisher on ``host``. The others are volunteers."""

    nodes: LocalNetwork
    host: Host

    def counters(self) -> dict[str, float]:
        """Read the publisher's bytes and its node's processor time, and the volunteers' work."""
        shown = ["ip", "-s", "-j", "link", "show", DEVICE]
        (link,) = json.loads(self.host.run(shown, check=True, capture_output=True).stdout)
        publisher, *volunteers = self.nodes.nodes
        return {
            "sent": link["stats64"]["tx"]["bytes"],
            "received": link["stats64"]["rx"]["bytes"],
            "node_s": sum(psutil.Process(publisher.process.pid).cpu_times()[:2]),
            "executed": sum(self.nodes.ask(one.number, "status")["executed"] for one in volunteers),
        }

    def _publish(
        self, arguments: Sequence[object], data_dir: Path | None = None, cores: Sequence[int] = ()
    ) -> dict[str, Any]:
        place = "--data-dir", data_dir or self.nodes.folder(0), "--network", self.nodes.network_file
        command = on_cores(cores, [*PROGRAM, *arguments, *place, "--json"])
        done = self.host.run(command, capture_output=True, text=True, env=offline())
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)["job"]

    def _since(self, before: dict[str, float]) -> dict[str, float]:
        return {name: value - before[name] for name, value in self.counters().items()}

    def run(
        self, *arguments: object, data_dir: Path | None = None, cores: Sequence[int] = ()
    ) -> dict[str, float]:
        """Run a command that publishes, by default through node 0, and return what it took."""
        before, began = self.counters(), time.monotonic()
        job = self._publish(arguments, data_dir, cores)
        seconds = time.monotonic() - began
        assert job["settled"] == job["units"], job
        return {**self._since(before), "seconds": seconds, "job_s": job["seconds"]}

    def detached(self, *arguments: object) -> dict[str, float]:
        """Publish with a node of the command's own, which leaves once the job is in custody."""
        before = self.counters()
        self._publish([*arguments, "--detach"], self.nodes.directory / "leaving")
        wait_until("volunteers compute", lambda: self._since(before)["executed"] > 0)
        return self._since(before)

    def by_volunteers(self, *arguments: object) -> dict[str, float]:
        """Like :meth:`run`, for a job of which the publisher takes no share."""
        took = self.run(*arguments, "--own-cores", 0, "--anew", "--wait-for-peers")
        assert took["executed"] > 0, "the volunteers did not compute"
        return took


def offline() -> dict[str, str]:
    """Return the environment of a command whose hub models are cached."""
    return {**os.environ, "HF_HUB_OFFLINE": "1", "ORT_DISABLE_TELEMETRY": "1"}


@contextmanager
def home_line(
    folder: Path, volunteers: Sequence[Sequence[object]], cores: Sequence[int] = ()
) -> Iterator[Line]:
    """Start a publisher, and on ``cores`` a volunteer for each list of ``testnet node`` options."""

    def wrapper(host: Host, options: Sequence[object]) -> Callable[[Sequence[str]], list[str]]:
        # Each node stands for a machine of its own, so it may not link the publisher's files.
        def command(line: Sequence[str]) -> list[str]:
            at = line.index("--beside") if "--beside" in line else len(line)
            return host.command(on_cores(cores, [*line[:at], *line[at + 2 :], *options]))

        return command

    shapes = (f"rate {mbit}mbit burst 128k latency 200ms" for mbit in (UP_MBIT, DOWN_MBIT))
    with Internet() as internet:
        hosts = bridged_hosts(internet, len(volunteers) + 1, *shapes)
        seats = [
            Seat(address, command=wrapper(host, options))
            for (host, address), options in zip(hosts, [(), *volunteers], strict=True)
        ]
        nodes, signals = LocalNetwork(folder, lambda _: None), Interruptions()
        try:
            nodes.up(len(seats), 0, signals, seats=seats, foreground=True, publisher=True)
            yield Line(nodes, hosts[0][0])
        finally:
            nodes.down(signals)
