"""The events that interrupt a running task."""

from __future__ import annotations

import re
import signal
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

import psutil

from p2pfleet import __version__
from tests.compat.releases import PREVIOUS
from tests.e2e.hosted import NAME, stop
from tests.e2e.small_network import cpu_s
from tests.rehearsal import inputs
from tests.rehearsal.computer import Computer, say, signal_tree, until
from tests.rehearsal.materials import NEXT_VERSION
from tests.rehearsal.project import Project
from tests.support.e2e.cars import PARKED

WEEKEND_H, NIGHT_H = 62, 10
REASON = "Older releases have a security hole."


@contextmanager
def computing_nothing(one: Computer):
    """Check that a volunteer finishes no unit during the block, and that its sandboxes rest."""

    def used_s() -> dict[int, float]:
        found = {}
        for child in psutil.Process(one.node.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                found[child.pid] = cpu_s(child)
        return found

    before, units = used_s(), one.executed()
    yield
    spent_s = sum(now - before.get(pid, 0) for pid, now in used_s().items())
    say(f"  the {one.name} meanwhile: {one.executed() - units} units, {spent_s:.2f} s in sandboxes")
    assert (one.executed(), spent_s < 0.1) == (units, True), f"the {one.name} computed"


def _laptop_away(project: Project, hours: int) -> None:
    with project.laptop.offline():
        time.sleep(20)  # until its peers have noticed the silence
        for one in project.volunteers.values():
            until(f"{one.name} has done what is published", lambda o=one: not o.is_computing())
        project.advance_clocks(hours)
        time.sleep(15)
        project.look_around()


def the_laptop_sleeps_for_a_weekend(project: Project) -> None:
    signal_tree(project.command, signal.SIGSTOP)
    _laptop_away(project, WEEKEND_H)
    signal_tree(project.command, signal.SIGCONT)


def she_raises_the_priority_after_a_night(project: Project) -> None:
    """The night's results are only at the host when she repeats her command with other terms."""

    def executed() -> int:
        return sum(one.executed() for one in project.volunteers.values())

    task = project.task
    project.finish()
    task.grow()
    evening = executed()
    project.run(replace(task, options="--own-cores 0 --detach"))
    _laptop_away(project, NIGHT_H)
    morning = executed()
    project.run(replace(task, options="--own-cores 0 --priority high"))
    night, again = morning - evening, executed() - morning
    say(f"  the volunteers computed {night} units in the night, and {again} after her change")
    assert again < night / 10, "the night's rows were computed again"
    task.grow()
    project.begin(task)


def she_edits_the_table(project: Project) -> None:
    project.table.edit()
    project.command.send_signal(signal.SIGINT)
    project.finish(interrupted=True)
    project.begin(project.task)


def the_host_restarts(project: Project) -> None:
    signal_tree(project.host.node, signal.SIGKILL)
    project.host.node.wait()
    time.sleep(20)
    project.look_around()
    project.host.run()
    for one in project.volunteers.values():
        until(f"{one.name} is connected again", lambda o=one: o.ask("status")["peers"])


def the_car_drives_off(project: Project) -> None:
    car = project.volunteers["car"]
    project.computes("car")
    project.tesla.say(plugged_in="false", shift_state="D", state="driving")
    until(
        "the car says that it drives", lambda: car.ask("status")["energy"]["code"] == "driving", 30
    )
    car.fleet("status")
    with ExitStack() as away:
        with computing_nothing(car):
            project.computes("desktop")  # so there was work that the car could have taken
            away.enter_context(car.offline())
            time.sleep(20)
        project.tesla.say(**PARKED)


def a_disk_fills(project: Project) -> None:
    one = (project.laptop, project.host, project.volunteers["desktop"])[project.seed % 3]
    say(f"  that of {one.name}")
    before = inputs.on_the_laptop(project) if one is project.laptop else set()

    def named() -> bool:
        one.fill_disk()
        shown = project.terminal() if one is project.laptop else one.fleet("status").stdout
        return "the disk that holds" in shown

    def named_in_this_task() -> bool:
        """A command refuses to start on a full disk, so the disk is full only while one runs."""
        if " computed, " not in project.terminal():
            return False
        until(what, lambda: named() or project.command.poll() is not None, 180)
        if project.command.poll() is None:
            return True
        one.free_disk()
        return False

    what = f"{one.name} names the full disk"
    project.work_until(what, named_in_this_task if one is project.laptop else named, 180)
    time.sleep(15)
    project.look_around()
    one.free_disk()
    if before:  # a full disk may cost the inputs of saved jobs (docs/reference/jobs.md)
        project.evicted = before - inputs.on_the_laptop(project)
        say(f"  the laptop has deleted {len(project.evicted)} of {len(before)} pieces of inputs")


def she_bans_a_spammer(project: Project) -> None:
    def counts_everyone() -> bool:
        with project.tab.context.new_page() as page:
            page.goto(project.link)
            online = re.search(r"Machines online\s+(\d+)", page.inner_text("#totals"))
        is_refused = project.volunteers["veteran"].ask("status")["version"] == PREVIOUS
        return int(online[1]) == len(project.volunteers) - is_refused + 1  # with the tab

    spammer = project.join("cheap-pills")
    spammer.run()
    project.computes("cheap-pills")
    project.work_until("the host's page counts it", counts_everyone)
    project.laptop.fleet("project", "volunteers")
    project.laptop.fleet("project", "ban", "cheap-pills", "--reason", "advertising")
    project.work_until("it learns of its ban", lambda: "banned" in spammer.fleet("status").stdout)
    project.work_until("the host applies the ban", lambda: not counts_everyone(), 120)


def she_requires_an_upgrade(project: Project) -> None:
    desktop = project.volunteers["desktop"]
    assert desktop.ask("status")["version"] == __version__
    options = ("--release", NEXT_VERSION, "--reason", REASON)
    counted = project.laptop.agree_to("Require p2pfleet", "project", "require", *options)
    assert re.search(r"(?m)^ *1 +0 +stop\s*$", counted), "it should stop one machine and no tab"
    until("the desktop logs her reason", lambda: REASON in desktop.log(), 60)
    told = " ".join(desktop.fleet("status").stdout.split())
    assert all(words in told for words in (NEXT_VERSION, REASON, "p2pfleet upgrade")), told
    with computing_nothing(desktop):
        for _ in range(2):  # the second unit began after the requirement
            project.computes("worker")
        project.look_around()

    assert f"https://{NAME}/" in desktop.agree_to("Install it?", "upgrade")
    status = desktop.ask("status")
    assert (status["version"], status["peer"]) == (NEXT_VERSION, desktop.peer)
    assert REASON not in desktop.fleet("status").stdout
    project.computes("desktop")
    project.has_a_result_accepted("desktop")
    project.laptop.fleet("project", "require")


def the_veteran_upgrades(project: Project) -> None:
    veteran = project.volunteers["veteran"]
    project.work_until("the veteran is told", lambda: veteran.ask("status")["upgrade"])
    assert not veteran.executed()
    peer = veteran.peer
    stop(veteran.node)
    veteran.use(project.programs)
    veteran.fleet("config", "check")
    veteran.run()
    assert veteran.peer == peer
    project.computes("veteran")


def a_volunteer_begins_to_lie(project: Project) -> None:
    project.has_a_result_accepted("liar")
    (project.volunteers["liar"].home / "lies").touch()
    project.work_until("the liar is caught", lambda: project.record_of("liar").get("contradicted"))


AT_ANY_TIME = (
    the_laptop_sleeps_for_a_weekend, she_edits_the_table, the_host_restarts, the_car_drives_off,
    a_disk_fills, she_bans_a_spammer,
)  # fmt: skip
WHILE_EMBEDDING = (the_veteran_upgrades, a_volunteer_begins_to_lie)
"""The veteran then helps with all tasks, and the liar falsifies only vectors."""
