"""The machines of the rehearsed project, and the researcher's commands."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.core.errors import ExitCode
from p2pfleet.testnet.netns import LinkConditions
from tests.compat.releases import PREVIOUS
from tests.e2e.hosted import NAME, HostedInternet, Machine
from tests.rehearsal import materials
from tests.rehearsal.computer import Computer, Worker, say, until
from tests.support.browser.pages import browser_of
from tests.support.e2e.cars import teslamate

LAPTOP_LINE = LinkConditions(latency_ms=15, bandwidth_mbit=20)
HOME_LINE = LinkConditions(latency_ms=15, bandwidth_mbit=100)


@dataclass
class Task:
    """A command of the researcher. ``grow`` adds to its input; ``printed`` is its last output."""

    line: str
    output: str
    grow: Callable[[], None] | None = None
    options: str = ""
    printed: str = ""


class Project:
    """A laptop, a host and ``volunteers`` by name. ``command`` is the laptop's running task."""

    def __init__(self, net: HostedInternet, programs: Path, outdated: Path, seed: int) -> None:
        self.net, self.programs, self._outdated, self.seed = net, programs, outdated, seed
        (net.folder / "clock").write_bytes(bytes(8))
        self.laptop = self._at_home("laptop", programs, LAPTOP_LINE)
        self.host = Computer(net, net.internet.host(NAME), programs)
        net.point(NAME, self.host)
        self.volunteers: dict[str, Computer] = {}
        self.table = materials.Table(self.laptop.home / "reviews.csv", seed)
        self.recordings = materials.Recordings(self.laptop.home / "calls")
        self.scans = materials.Scans(self.laptop.home / "scans")
        self.papers = materials.Papers(self.laptop.home / "papers")
        self._hours_ahead = 0
        for model in materials.models(programs):
            (self.laptop.home / model.name).symlink_to(model)
        self.task = self.command = None
        self.evicted: set[bytes] = set()  # pieces of her inputs that a full disk cost the laptop

    def _at_home(self, name: str, programs: Path, line=HOME_LINE, kind=Computer) -> Computer:
        router = self.net.internet.router(f"{name}-router", "symmetric")
        return kind(self.net, self.net.internet.host(name, line, behind=router), programs)

    def found(self) -> None:
        say("she starts the project and its host")
        printed, self.link = self.net.new_project(self.laptop)
        self.net.set_up(self.host, printed)
        self.host.run()
        until("the page answers", self.laptop.certificate)

    def join(self, name: str, *options: str, programs: Path | None = None) -> Computer:
        say(f"{name} joins")
        one = self.volunteers[name] = self._at_home(name, programs or self.programs)
        one.fleet("join", self.link, "--agree", "--name", name, *options)
        # Here, the load and the heat of other programs are those of the other machines.
        if name != "car":
            one.configure('based_on = "home"', 'based_on = "none"')
            one.configure("max_cpu_celsius = 85", "max_cpu_celsius = false")
        return one

    def _set_up_car(self, car: Computer) -> None:
        """Connect it to its TeslaMate, which sends no battery temperature. This machine may have no
        sensor for that of its processor."""
        with car.host.inside():
            self.tesla, port = teslamate(car.home, self.net.stack)
        source = ("--source", "teslamate", "--broker", f"127.0.0.1:{port}")
        off = ("--turn-off", "max_battery_celsius", "--turn-off", "max_cpu_celsius")
        car.fleet("telemetry", "setup", *source, *off)

    def recruit(self) -> None:
        self.join("desktop", programs=self._outdated)
        self._set_up_car(self.join("car", "--profile", "vehicle"))
        self.join("browser", "--browser")
        self.join("veteran", programs=materials.released(PREVIOUS))
        self.join("liar").use(self.programs, Path(__file__).with_name("liar.py"))
        for one in self.volunteers.values():
            one.run()
        say("the worker joins")
        self.volunteers["worker"] = self._at_home("worker", self.programs, kind=Worker)
        self.volunteers["worker"].join(self.link)
        say("a visitor opens the page")
        router = self.net.internet.router("visitor-router", "symmetric")
        host = self.net.internet.host("visitor", HOME_LINE, behind=router)
        self.visitor = Machine(self.net, host)
        self.tab = browser_of(self.net, self.visitor)
        self.tab.goto(self.link)
        self.tab.click("#start")

    def begin(self, task: Task) -> None:
        """Start a task's command on the laptop."""
        self.task, laptop = task, self.laptop
        output = "" if "--detach" in task.options else f"--output {task.output} "
        self._line = f"p2pfleet {task.line} {output}{task.options}"
        say(self._line)
        with (laptop.home / "terminal").open("w") as terminal:
            self.command = subprocess.Popen(
                laptop.command(*shlex.split(self._line)), env=laptop.environment, cwd=laptop.home,
                stdin=subprocess.DEVNULL, stdout=terminal, stderr=terminal,
            )  # fmt: skip

    def terminal(self) -> str:
        return (self.laptop.home / "terminal").read_text()

    def finish(self, interrupted: bool = False) -> None:
        """Wait for the running task."""
        code = self.command.wait(1200)
        self.task.printed = self.terminal()
        self.laptop.record(self._line, f"{self.task.printed}[exit code {code}]\n")
        assert code == 0 or (interrupted and code == 130), self.task.printed

    def run(self, task: Task) -> None:
        self.begin(task)
        self.finish()

    def work_until(self, what: str, holds, patience_s: float = 600):
        """Wait while a task runs. If it ends too early, she gets more data and repeats it."""

        def while_working():
            assert self.host.node.poll() is None, f"the host has ended:\n{self.host.log()[-3000:]}"
            if self.command.poll() is not None:
                self.finish()
                self.task.grow()
                self.begin(self.task)
                return None
            return holds()

        return until(what, while_working, patience_s)

    def record_of(self, name: str) -> dict:
        """Return the laptop's counts of a volunteer's results; empty if it has none."""
        known = self.laptop.ask("project", "volunteers", check=False)
        if "error" in known:  # the task has just ended, and its node with it
            assert known["error"]["code"] == ExitCode.NO_NODE, known
            return {}
        if name == "visitor":
            return next(iter(known["blocks"]), {})
        peer = self.volunteers[name].peer
        return next((one for one in known["volunteers"] if one["peer"] == peer), {})

    def computes(self, *names: str) -> None:
        """Wait until each of these volunteers has computed another unit."""
        before = {name: self.volunteers[name].executed() for name in names}
        for name in names:
            self.work_until(
                f"{name} computes", lambda n=name: self.volunteers[n].executed() > before[n]
            )

    def has_a_result_accepted(self, name: str) -> None:
        """Wait until the laptop counts another result of a volunteer as right."""

        def agreed() -> int:  # unknown while the laptop has no node
            return self.record_of(name).get("agreed") or 0

        before = self.work_until(f"the results of the {name} are counted", agreed)
        self.work_until(f"a result of the {name} is accepted", lambda: agreed() > before)

    def advance_clocks(self, hours: int) -> None:
        """Let every machine's clock jump ahead."""
        self._hours_ahead += hours
        with (self.net.folder / "clock").open("r+b") as file:
            file.write((self._hours_ahead * 3600 * 10**9).to_bytes(8, sys.byteorder))

    def look_around(self) -> None:
        """Record what each user would see now."""
        for one in (self.host, *self.volunteers.values()):
            one.fleet("status", check=False)
        self.host.record("the visitor's tab", self.tab.inner_text("body"))
