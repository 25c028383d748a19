"""Under a real systemd, a person's program keeps its core beside a node that has work.

Both are pinned to one core, and the result is the person's part of the time that the two got.
"""

from __future__ import annotations

import json
import os
import re
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import onnx
import onnx.parser
import pytest

from p2pfleet import __version__
from tests.e2e.hosted import hosted_internet, wants_pebble
from tests.packaging.booted import HOME, USER, VERSION_1, Booted, wants_systemd
from tests.packaging.releases import release
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.packaging, pytest.mark.e2e, wants_pebble, wants_systemd]

CORE, MEASURE_S = max(os.sched_getaffinity(0)), 10
PINNED = f"[Service]\nCPUAffinity={CORE}\n"
FLEET, WORKER = "/usr/local/bin/p2pfleet", "/out/p2pfleet/nodes/worker"
# Under version 2, systemd 252 gives sessions groups of their own. Version 1 needs this for it.
SESSIONS = "[Service]\nCPUWeight=100\n"


def drop_in(pc: Booted, unit: str, text: str, manager: str = "system") -> None:
    folder = f"/etc/systemd/{manager}/{unit}.service.d"
    pc.as_root(f"mkdir -p {folder}; printf '{text}' >{folder}/test.conf; systemctl daemon-reload")


def write_job(folder: Path) -> None:
    """Write a model and 2,000 small inputs, each of which takes about a second."""
    steps = (f"p{n} = MatMul(m{n}, m0)\nm{n + 1} = Tanh(p{n})\n" for n in range(30))
    text = f"""<ir_version: 9, opset_import: ["" : 17]>
    busy (float[1, 1024] x) => (float[1, 1] y) <int64[2] shape = {{1024, 1024}}> {{
        m0 = Expand(x, shape)
        {"".join(steps)}
        y = ReduceMax(m30)
    }}"""
    onnx.save(onnx.parser.parse_model(text), folder / "m.onnx")
    np.savez(folder / "x.npz", x=np.random.default_rng(0).random((2000, 1024), "f"))


@pytest.fixture(scope="module")
def pc(tmp_path_factory):
    """A machine with p2pfleet and an invitation to a project whose job outlasts the tests."""
    with hosted_internet(tmp_path_factory.mktemp("people")) as net:
        owner, pc = net.server(), Booted(net, net.machine("pc"), weights=True)
        release(pc.out, __version__, quick=False)
        packages = pc.shell("echo $PIP_FIND_LINKS").strip()
        pc.as_root(
            f"PIP_NO_INDEX=1 UV_OFFLINE=1 PIP_FIND_LINKS={packages} UV_FIND_LINKS={packages} "
            "HOME=/root /out/bin/python3 /out/p2pfleet/install.py --prefix /usr/local"
        )
        drop_in(pc, "user@", SESSIONS)
        for unit in ("p2pfleet", "p2pfleet-worker"):
            drop_in(pc, unit, PINNED)
        drop_in(pc, "p2pfleet", PINNED, "user")
        (owner.home / "about.md").write_text("We count birds.")
        owner.shell(
            "p2pfleet project new Lab --closed --no-upnp --about about.md --contact me@example.org"
        )
        owner.start("run")
        owner.fleet("network", "invite", "--uses", 9, "--output", pc.out / "lab.invitation")
        (pc.out / "lab.invitation").chmod(0o644)
        write_job(owner.home)
        owner.spawn(
            "p2pfleet", "submit", "m.onnx", "x.npz", "--split", "0:1", "--output", "results",
            "--own-cores", 0, "--quorum", 1, "--audit", 0, "--wait-for-peers",
        )  # fmt: skip
        print(f"CPU weights are those of cgroup version {1 if VERSION_1 else 2}")
        yield pc


class Node:
    """The node in the data ``folder`` of the booted machine, which may be a pattern."""

    def __init__(self, pc: Booted, folder: str) -> None:
        self._pc, self._folder = pc, folder

    def say(self, command: str) -> str:
        return self._pc.as_root(f"{FLEET} {command} --data-dir {self._folder} || true")

    def status(self) -> dict:
        return json.loads(self.say("status --json"))

    def wait_for(self, kind: str, code: str = "") -> dict:
        def reached() -> dict | None:
            found = self.status()
            state = found.get("state", {})
            return found if state.get("kind") == kind and code in state["code"] else None

        return wait_until(f"it is {kind}", reached, 180, 1)

    def wait_for_work(self) -> int:
        """Wait until it has finished another unit and computes, and return its process."""
        before = self.wait_for("computing")["executed"]
        wait_until("it finishes a unit", lambda: self.status()["executed"] > before, 180, 1)
        return self.wait_for("computing")["pid"]


@contextmanager
def person(pc: Booted, node: int):
    """Keep the core busy in a login session. Yield a function that measures the person's share."""
    (file := pc.out / "person").unlink(missing_ok=True)
    pc.log_in(f"echo $$ >/out/person; exec taskset -c {CORE} sh -c 'while :; do :; done'")
    pid = int(wait_until("the program runs", lambda: file.exists() and file.read_text()))
    assert "/session-" in pc.as_root(f"cat /proc/{pid}/cgroup")

    def share(beside: str) -> float:
        before = pc.cpu_s(pid), pc.cpu_s(node)
        time.sleep(MEASURE_S)
        mine, its = pc.cpu_s(pid) - before[0], pc.cpu_s(node) - before[1]
        print(f"beside {beside}: {mine / (mine + its):.1%} ({mine:.2f} s against {its:.2f} s)")
        return mine / (mine + its)

    try:
        yield share
    finally:
        pc.as_root(f"kill {pid}")


@contextmanager
def quiet_core(pc: Booted):
    """Crowd the tester's other programs off the core with one that a node must not pause for."""
    file = pc.group / ("cpu.shares" if VERSION_1 else "cpu.weight")
    usual = file.read_text()
    pc.as_root(
        "systemd-run -qG --unit filler --slice=-.slice -p CPUWeight=1 -p CPUSchedulingPolicy=idle "
        f"-p CPUAffinity={CORE} sh -c 'while :; do :; done'"
    )
    file.write_text(str(30 * int(usual)))
    try:
        yield
    finally:
        file.write_text(usual)
        pc.as_root("systemctl stop filler")


def check_yields(pc: Booted, node: Node, name: str) -> None:
    """The node goes on computing beside the person, and can be paused meanwhile."""
    with person(pc, node.wait_for_work()) as share:
        assert share(name) >= 0.9
        began = time.monotonic()
        found = node.status()
        print(f"status took {time.monotonic() - began:.1f} s")
        assert (found["state"]["kind"], found["priority"]["standing"]) == ("computing", "yields")
        assert (found["peers"], found["sandbox"]["grade"]) == (1, "A")
        node.say("pause")
        assert node.status()["paused"]
    node.say("resume")


def check_pauses(pc: Booted, node: Node, name: str, log: str) -> None:
    """The node pauses for the person, says why it must, and resumes afterwards."""
    with quiet_core(pc):
        with person(pc, node.wait_for_work()) as share:
            began = time.monotonic()
            node.wait_for("paused", "others_cpu")
            print(f"{name} had paused after {time.monotonic() - began:.0f} s")
            assert share(name) >= 0.9
        node.wait_for_work()
    for text in (node.say("status"), node.say("doctor"), pc.as_root(log)):
        assert re.search(r"cannot yield.*pauses while they use over 25", " ".join(text.split()))


def test_a_worker_yields_in_its_unit(pc: Booted) -> None:
    pc.as_root(
        'echo "P2PFLEET_INVITATION=$(cat /out/lab.invitation)" |'
        "install -m 600 /dev/stdin /etc/p2pfleet-worker.env\n"
        f"cp {WORKER}/p2pfleet-worker.service /etc/systemd/system/\n"
        "systemctl enable --now p2pfleet-worker"
    )
    try:
        check_yields(pc, Node(pc, "/var/lib/p2pfleet-worker/workers/*/1"), "the worker's unit")
    finally:
        pc.as_root("systemctl disable --now p2pfleet-worker")


def test_a_worker_from_cron_pauses(pc: Booted) -> None:
    pc.log_in()  # version 1 has groups only while a unit with a weight runs
    pc.as_root(  # as cron's jobs are, it is an ordinary service in system.slice
        f"systemd-run -qG --unit nightly -p User={USER} -p CPUAffinity={CORE} "
        f"sh {WORKER}/boot.sh /out/lab.invitation"
    )
    try:
        node = Node(pc, f"{HOME}/.local/share/p2pfleet/workers/*/1")
        check_pauses(pc, node, "boot.sh", f"cat {HOME}/p2pfleet-*.log")
        assert "cannot yield" in pc.shell("p2pfleet status")
    finally:
        pc.as_root("systemctl stop nightly")


def test_a_system_service_yields_and_with_the_unit_of_0_6_0_would_not(pc: Booted) -> None:
    node = Node(pc, "/var/lib/p2pfleet")
    node.say("join /out/lab.invitation --agree --no-start")
    # Without the pause for load, the weight alone protects the person.
    pc.as_root("sed -i '/^based_on/s/home/none/' /var/lib/p2pfleet/node.toml")
    node.say("service install")
    try:
        check_yields(pc, node, "the system service")
        drop_in(pc, "p2pfleet", f"{PINNED}Slice=system.slice\nCPUWeight=20\n")
        pc.as_root("systemctl restart p2pfleet")
        with person(pc, node.wait_for_work()) as share:
            assert share("the system service of 0.6.0") < 0.7
        assert "does not pause for them" in node.say("status")
    finally:
        pc.as_root(f"{FLEET} service uninstall --system")


def test_a_users_service_pauses_starts_at_boot_and_leaves_no_lingering(pc: Booted) -> None:
    lingers, node = f"ls /var/lib/systemd/linger/{USER} || true", Node(pc, f"{HOME}/data")
    pc.shell("p2pfleet join /out/lab.invitation --agree --no-start --data-dir data")
    install = "p2pfleet service install --data-dir data"
    pc.shell(f"XDG_CURRENT_DESKTOP=XFCE {install}")
    assert not pc.as_root(lingers)
    pc.shell(install)
    pc.reboot()
    check_pauses(pc, node, "the user's service", "journalctl _SYSTEMD_USER_UNIT=p2pfleet.service")
    assert pc.as_root(lingers)
    pc.shell("p2pfleet service uninstall")
    assert not pc.as_root(f"{lingers}; find {HOME}/.config -name '*p2pfleet*'")


def test_a_system_service_of_the_user_sees_the_session_bus_and_all_programs(pc: Booted) -> None:
    where = f"--data-dir {HOME}/own"
    pc.shell(f"p2pfleet join /out/lab.invitation --agree --no-start {where}")
    pc.as_root(f"{FLEET} service install --system {where}")
    try:
        pc.log_in()  # later than the service, as after a boot
        inside = (
            "nsenter --mount --target $(systemctl show p2pfleet -P MainPID) "
            f"setpriv --reuid {USER} --regid {USER} --clear-groups "
            f"env XDG_RUNTIME_DIR=/run/user/$(id -u {USER})"
        )
        wait_until("the bus answers", lambda: pc.as_root(f"{inside} busctl --user list || true"))
        assert {"sleep", "systemd-logind"} <= set(pc.as_root(f"{inside} ps -eo comm=").split())
    finally:
        pc.as_root(f"{FLEET} service uninstall --system")
