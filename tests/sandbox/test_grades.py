"""Test the grading of a sandbox by its self-test, including machines that lack some protections."""

from __future__ import annotations

import json
import mmap
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from p2pfleet.core.model.job import Limits
from p2pfleet.node.agreement import sandbox_check
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox import SandboxConfig, grading, open_executors, open_sandbox
from p2pfleet.sandbox.fork_server import ForkServer
from p2pfleet.sandbox.grading import Denial, Looked, ProbeReport, Tried
from p2pfleet.sandbox.inside import boot
from p2pfleet.sandbox.pool import LINUX, Ungraded
from tests.support.sandbox import PREVENTED, SHOWN, held, report

from . import models, ordinary_user
from .guarded import guarded
from .warm import EAGER

LIMITS = Limits(memory_bytes=256 * 2**20, cpu_ms=10_000, output_bytes=8 * 2**20)
grade = partial(grading.grade, LINUX)

BEST = ProbeReport(
    machine="x86_64",
    seccomp=True,
    landlock=7,
    mdwe=True,
    denied=(),
    isolation=(Looked("empty root", True, "sees nothing in /"),),
    escapes=tuple(Tried(f"an attempt on {name}", name, True, "blocked") for name in PREVENTED),
    second_lock=(Tried("reading a folder", "second lock", True, "Permission denied"),),
    numeric_class=bytes(range(32)),
    onnxruntime="1.32.0",
)
UNSHARED = ("unshare", "Operation not permitted")
OPEN_FILES = (Tried("reading a folder", "second lock", False, "it was possible"),)


def changed(**fields: Any) -> ProbeReport:
    return msgspec.structs.replace(BEST, **fields)


# ---- judging -------------------------------------------------------------------------------------


def test_everything_shown_is_grade_a_and_needs_no_advice() -> None:
    told = grade(BEST, Denial())

    assert told.capability.grade == "A"
    assert told.capability.numeric_class == BEST.numeric_class
    assert told.capability.onnxruntime == "1.32.0"
    assert (told.reason, told.advice) == ("", "")
    assert all(shown.held for shown in told.properties)


def test_the_newest_extras_change_nothing_about_the_grade() -> None:
    assert grade(changed(mdwe=False, landlock=1), Denial()).capability.grade == "A"
    assert grade(changed(landlock=0), Denial()).capability.grade == "A"
    assert grade(changed(denied=UNSHARED, mdwe=False), Denial()).capability.grade == "B"


@pytest.mark.parametrize("prevented", PREVENTED)
def test_one_open_way_out_is_no_grade_at_all(prevented: str) -> None:
    open_way = Tried("a way nobody thought of", prevented, False, "it was possible")
    told = grade(changed(escapes=(*BEST.escapes, open_way)), Denial())

    assert told.capability.grade == "none"
    assert "a way nobody thought of: it was possible" in told.reason
    assert {shown.name for shown in told.properties if not shown.held} == {prevented}


@pytest.mark.parametrize("prevented", PREVENTED)
def test_what_was_not_tried_is_not_shown(prevented: str) -> None:
    rest = tuple(tried for tried in BEST.escapes if tried.prevents != prevented)
    told = grade(changed(escapes=rest), Denial())

    assert told.capability.grade == "none"
    assert f"the self-test did not cover: {prevented}" in told.reason


def test_namespaces_that_do_not_isolate_are_worse_than_none() -> None:
    leaky = Looked("no network", False, "reaches the loopback network")
    told = grade(changed(isolation=(*BEST.isolation, leaky)), Denial())

    assert told.capability.grade == "none"
    assert "reaches the loopback network" in told.reason
    assert grade(changed(isolation=()), Denial()).capability.grade == "none"


def test_a_single_lock_on_the_files_is_too_weak_for_strangers() -> None:
    single = changed(denied=UNSHARED, landlock=0, second_lock=OPEN_FILES)
    told = grade(single, Denial())

    assert told.capability.grade == "C"
    assert "Landlock" in told.reason
    assert "Landlock" in told.advice


def test_without_a_filter_nothing_is_run_and_the_machine_is_named() -> None:
    missing = changed(seccomp=False, escapes=())
    assert grade(missing, Denial()).capability.grade == "none"
    assert "CONFIG_SECCOMP_FILTER" in grade(missing, Denial()).advice

    foreign = grade(msgspec.structs.replace(missing, machine="riscv64"), Denial())
    assert foreign.capability.grade == "none"
    assert "riscv64" in foreign.reason
    assert "aarch64" in foreign.advice


@pytest.mark.parametrize(
    ("denial", "reason", "advice"),
    [
        (Denial(wanted=False), "configuration", "Switch"),
        (Denial(apparmor=True), "AppArmor", "apparmor_restrict_unprivileged_userns=0"),
        (Denial(sysctl="user.max_user_namespaces=10000"), "forbids", "sudo sysctl user.max_user"),
        (Denial(container=True), "container", "seccomp profile"),
        (Denial(), "denies", "Allow unprivileged"),
    ],
)
def test_the_owner_hears_why_there_are_no_namespaces_and_what_to_do(
    denial: Denial, reason: str, advice: str
) -> None:
    told = grade(changed(denied=("setgroups", "Permission denied")), denial)

    assert told.capability.grade == "B"
    assert reason in told.reason
    assert advice in told.advice
    assert denial.wanted == ("setgroups: Permission denied" in told.reason)
    for sentence in (told.reason, told.advice):
        assert sentence.endswith(".")


# ---- real machines -------------------------------------------------------------------------------


@pytest.mark.parametrize("user", [False, True], ids=["as this user", "as an ordinary user"])
def test_on_this_machine_everything_is_shown(user: bool) -> None:
    said = report(user=user)

    assert said["grade"] == "A", said
    assert SHOWN | {"namespaces", "numeric class"} <= held(said)
    assert said["outcome"] == said["again"] == "right"
    if user:
        assert said["uid"] != 0


@pytest.mark.parametrize("user", [False, True], ids=["as this user", "as an ordinary user"])
def test_without_namespaces_everything_else_is_shown(user: bool) -> None:
    said = report(user=user, config={"user_namespaces": False})

    assert said["grade"] == "B"
    assert held(said) >= SHOWN
    assert "namespaces" not in held(said)
    assert said["outcome"] == said["again"] == "right"
    assert "configuration" in said["reason"]


PARTIAL: dict[str, tuple[list[str], str, str]] = {
    "unshare": (["deny:unshare=EPERM"], "B", "unshare: Operation not permitted"),
    "mount": (["deny:mount=EACCES"], "B", "mount: Permission denied"),
    "pivot_root": (["deny:pivot_root=EINVAL"], "B", "pivot_root: Invalid argument"),
    "sethostname": (["deny:sethostname=EPERM"], "A", ""),
    "setgroups": (["nested", "read-only-proc"], "B", "setgroups: Read-only file system"),
    "too many": (["nested", "no-namespaces-left"], "B", "unshare: No space left on device"),
    "nested": (["nested"], "A", ""),
    "no landlock": (["deny:landlock_create_ruleset=ENOSYS"], "A", ""),
    "one layer": (["deny:landlock_create_ruleset=ENOSYS", "deny:unshare=EPERM"], "C", "Landlock"),
    "no filter": (["seccomp"], "none", "seccomp"),
}


@pytest.mark.parametrize("case", PARTIAL)
def test_a_machine_that_allows_only_a_part_is_graded_by_what_is_left(case: str) -> None:
    circumstances, expected, word = PARTIAL[case]
    said = report(*circumstances, user=case in ("mount", "one layer"))

    assert said["grade"] == expected, said
    assert word in said["reason"]
    if expected == "none":
        assert said["outcome"].startswith("crash: this machine cannot run models: ")
        assert said["server"] is None
    else:
        assert said["outcome"] == said["again"] == "right"
    if case == "too many":
        assert "sudo sysctl user.max_user_namespaces" in said["advice"]


# ---- a sandbox with a hole -----------------------------------------------------------------------

HOLES: dict[str, tuple[str, str, str, str]] = {
    "a call too many": ("seccomp.py", '"munmap", "brk",', '"munmap", "brk", "keyctl",', "keyrings"),
    "no filter": ("lockdown.py", "        _filter(terms)\n", "", "it was possible"),
    "no lock-down": (
        "lockdown.py", "        _filter(terms)\n", '        raise OSError(1, "no")\n',
        "not locked down",
    ),
    "a child that dies": (
        "lockdown.py", "        _filter(terms)\n", "        os.abort()\n", "ended by SIGABRT",
    ),
}  # fmt: skip


def altered(folder: Path, file: str, old: str, new: str) -> str:
    """A copy of what runs inside, with one change; returns its ``boot.py``."""
    copy = folder / "inside"
    shutil.copytree(Path(boot.__file__).parent, copy, ignore=shutil.ignore_patterns("__pycache__"))
    text = (copy / file).read_text()
    assert text.count(old) == 1
    (copy / file).write_text(text.replace(old, new))
    return str(copy / "boot.py")


@pytest.mark.parametrize("hole", HOLES)
@guarded()
async def test_a_sandbox_with_a_hole_finds_it_and_runs_nothing(
    hole: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, old, new, word = HOLES[hole]
    monkeypatch.setattr(boot, "__file__", altered(tmp_path, file, old, new))
    async with open_sandbox(EAGER) as sandbox:
        told = sandbox.report
        with pytest.raises(ExecutionFault, match=r"^crash: this machine cannot run models"):
            await sandbox.start(models.doubling(), LIMITS)

    assert told.capability.grade == "none"
    assert word in told.reason
    assert "report this" in told.advice


@guarded()
async def test_a_child_that_cannot_be_locked_down_does_not_touch_its_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    only_for_models = "        if terms.model_bytes:\n            raise OSError(1, 'no')\n"
    monkeypatch.setattr(
        boot,
        "__file__",
        altered(
            tmp_path,
            "lockdown.py",
            "        _filter(terms)\n",
            only_for_models + "        _filter(terms)\n",
        ),
    )
    async with open_sandbox(EAGER) as sandbox:
        assert sandbox.report.capability.grade == "A"
        with pytest.raises(ExecutionFault, match=r"^crash: .*could not be locked down"):
            await sandbox.load(models.crashing(), LIMITS)


@guarded()
async def test_a_server_that_dies_in_its_namespaces_is_started_without_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_earnest = "    if denied is None:\n"
    monkeypatch.setattr(
        boot, "__file__", altered(tmp_path, "server.py", in_earnest, in_earnest + "        1 / 0\n")
    )
    async with open_sandbox(EAGER) as sandbox:
        job = await sandbox.load(models.doubling(), LIMITS)
        done = await job.execute(models.bundle(x=np.ones(1, np.float32)))

        assert done.outputs == models.bundle(y=np.full(1, 2, np.float32))
        assert sandbox.report.capability.grade == "B"
        assert "division by zero" in sandbox.report.reason


# ---- a busy machine ------------------------------------------------------------------------------

NO_MEMORY, KILLED = "raise OSError(12, 'no memory')", "os.kill(os.getpid(), 9)"
MISHAPS: dict[str, tuple[str, str, str]] = {
    "a late child": ("self_test.py", "        _say([_LOCKED])\n", "any(iter(int, 1))"),
    "a killed child": ("self_test.py", "        run()\n", KILLED),
    "a lock without memory": ("lockdown.py", "        _filter(terms)\n", NO_MEMORY),
    "a late second lock": ("escapes.py", '    if not os.listdir("/"):\n', "signal.pause()"),
    "numbers without memory": ("self_test.py", "            _say([numeric_", "raise MemoryError"),
    "a killed trial": ("namespaces.py", "            os.close(reader)\n", KILLED),
    "a full process table": ("namespaces.py", "        inner = os.f", "raise OSError(11, 'full')"),
    "a look without memory": ("namespaces.py", "    names = os.listdir(", NO_MEMORY),
    "a killed server": ("server.py", "    memory: list[Memory] = []\n", KILLED),
    "a server that crashes": ("server.py", "    server = _Server(", "1 / 0"),
}


def troubled(folder: Path, monkeypatch: pytest.MonkeyPatch, mishap: str, times: int) -> mmap.mmap:
    """Let the mishap happen so many times. Returns a byte with the number that are left."""
    file, line, trouble = MISHAPS[mishap]
    (counter := folder / "left").write_bytes(bytes([times]))
    indent = line.removesuffix(line.lstrip())
    code = f"{indent}if LEFT[0]: LEFT[0] -= 1; {trouble}\n"
    copy = Path(altered(folder, file, line, code + line))
    with copy.with_name(file).open("a") as source:  # a mapping outlasts the lockdown
        source.write(f"import mmap\nLEFT = mmap.mmap(os.open({str(counter)!r}, os.O_RDWR), 1)\n")
    if "late" in mishap:
        test = copy.with_name("self_test.py")
        test.write_text(test.read_text().replace("_ATTEMPT_SECONDS = 10", "_ATTEMPT_SECONDS = 1"))
    monkeypatch.setattr(boot, "__file__", str(copy))
    with counter.open("r+b") as stream:
        return mmap.mmap(stream.fileno(), 1)


@pytest.mark.parametrize("mishap", MISHAPS)
@guarded()
async def test_a_passing_mishap_leaves_the_grade_as_it_is(mishap, tmp_path, monkeypatch) -> None:
    left = troubled(tmp_path, monkeypatch, mishap, times=1)
    async with open_sandbox(EAGER) as sandbox:
        assert (sandbox.report.capability.grade, left[0]) == ("A", 0)
        assert SHOWN | {"namespaces", "numeric class"} <= {
            one.name for one in sandbox.report.properties if one.held
        }


@pytest.mark.parametrize("mishap", ["a killed child", "a full process table"])
@guarded()
async def test_a_lasting_shortage_gives_no_grade_and_no_executor(mishap, tmp_path, monkeypatch):
    troubled(tmp_path, monkeypatch, mishap, times=255)
    with pytest.raises(Ungraded, match="did not finish in 3 tries"):
        async with open_executors(EAGER):
            pass


@guarded()
async def test_a_slow_start_gets_more_time_and_keeps_its_namespaces(monkeypatch) -> None:
    asked, start = [], ForkServer.start

    async def late(namespaces, config, self_test):
        asked.append((namespaces, config.start_wall_ms))
        return await start(namespaces, SandboxConfig(start_wall_ms=1), self_test)

    monkeypatch.setattr(ForkServer, "start", late)
    with pytest.raises(Ungraded, match="not ready within"):
        async with open_sandbox(SandboxConfig()):
            pass
    assert asked == [("probe", 30_000), ("probe", 60_000), ("probe", 120_000)]


def test_an_unknown_grade_is_not_reported_as_none(monkeypatch) -> None:
    monkeypatch.setattr(sandbox_check, "_native_report", Mock(side_effect=Ungraded("late")))
    with pytest.raises(Ungraded):
        sandbox_check.native_grade()


# ---- the attempts themselves ---------------------------------------------------------------------


@pytest.mark.parametrize("user", [False, True], ids=["as this user", "as an ordinary user"])
def test_what_the_self_test_tries_works_for_everybody_else(user: bool) -> None:
    arguments = ["-c", _UNCONFINED]
    command = ordinary_user.command(*arguments) if user else [sys.executable, *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=180, check=False,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)

    assert len(results) > 20
    assert {name: how for name, how in results if how != "possible"} == {}


_UNCONFINED = """
import json, os, socket
from p2pfleet.sandbox.inside import escapes
results = []
for attempt in escapes.ATTEMPTS + escapes.SECOND_LOCK:
    if attempt.denied_anyway:
        continue
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        os.dup2(theirs.fileno(), 0)
        os.dup2(os.open(os.devnull, os.O_RDWR), 1)
        os.dup2(1, 3)
        try:
            attempt.run()
        except BaseException as error:
            os.write(writer, repr(error).encode())
        os._exit(0)
    os.close(writer)
    said = os.read(reader, 1000).decode()
    os.close(reader)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    results.append((attempt.name, said or ("possible" if status == 0 else f"status {status}")))
print(json.dumps(results))
"""
