"""What ``bench.py`` measures, a function a part: each returns its rows.

The targets are those of a machine with 2 cores, on which four volunteers and a publisher run, every
unit on two different volunteers, signed, sandboxed, certified, and its results delivered.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import bare_bytes
import bench_bulk
import idle
from contest import (
    NATS,
    OURS,
    PEERS,
    PLAIN_2,
    PLAIN_4,
    SANDBOXES,
    Outcome,
    ceilings,
    contest,
    middle,
)
from loads import LOADS, Load
from own_load import VOLUNTEERS, Moment, OwnNetwork, own_network
from rows import CPU_NOISE, WALL_NOISE, Row, Series, Target, percentile, ratios
from variants import SINGLE, UNKEPT, seat

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.claims import LEASE_UNITS_MAX
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.cluster import HERE, PROGRAM

LOOK_EVERY_S = 0.02
START_PATIENCE_S = 60.0
UNITS = 400
SHORT_TURNS = 21


@dataclass(frozen=True)
class Setting:
    """How often and how much; ``quick`` only shows that a part works."""

    rounds: int
    quick: bool
    note: Callable[[str], None]

    def sized(self, whole: int, quick: int) -> int:
        return quick if self.quick else whole


# ---- units ---------------------------------------------------------------------------------------


def tiny(setting: Setting) -> list[Row]:
    """Units that cost nothing: what is left is the network around them."""
    load = LOADS["tiny"]
    slower = {SINGLE: 300, "Dask": 1_000, "hivemind": 3_000, "loky": 8_000}

    def units(name: str) -> int:
        return setting.sized(slower.get(name, 20_000), 200)

    with own_network() as network, own_network(seat=seat(SINGLE)) as single:
        networks = {OURS: network, SINGLE: single}
        found = contest(networks, load, units, setting.rounds, setting.note)
    ours = found.rates(OURS)
    rows = [
        Row(
            "tiny unit, certified a second",
            _halved(ours),
            limit=Series(PLAIN_2, _halved(found.rates(PLAIN_2))),
            peers=tuple(
                Series(name, _halved(found.rates(name)))
                for name in (middle(OURS), SINGLE, *_there(found))
            ),
            note=_noted(found, f"ours has leases of up to {LEASE_UNITS_MAX} units"),
        )
    ]
    target = Target(3, True, WALL_NOISE)
    if NATS in found.paces:
        allowed = Series(
            "ms of processor time a unit that the target leaves",
            tuple(2000 * (os.cpu_count() or 1) / (target.value * r) for r in found.rates(NATS)),
        )
        times = ratios(ours, found.rates(NATS))
        boxed_ms = _ceilings(setting, load, 5_000).cpu_ms(SANDBOXES)
        costs = (Series(SANDBOXES, tuple(2 * ms for ms in boxed_ms)), *_costs(found))
        note = f"the {SANDBOXES} ran after the rounds"
        rows.append(Row("tiny unit, times NATS", times, target, allowed, costs, note))
    else:
        rows.append(Row("tiny unit, times NATS", (), target, note=found.problems[NATS]))
    # Every replica fetches its input; the publisher fetches one output of each unit.
    size, runs = load.input_bytes, found.runs[OURS]
    beyond = tuple(
        (run.wire_bytes - size * (run.executed + run.settled)) / run.executed for run in runs
    )
    messages = Series("in messages", tuple(run.message_bytes / run.executed for run in runs))
    what = "bytes on the wire for a tiny unit and replica, beyond its tensors"
    note = "all that crossed the loopback device, the custodians' copies of the inputs too"
    rows.append(Row(what, beyond, Target(200, False), peers=(messages,), note=note))
    return rows


def compute(setting: Setting) -> list[Row]:
    """Units that are nearly all model. The middle of the job is judged: before it the model
    travels and is loaded, which the others have behind them when their clock starts."""
    load, what = LOADS["classifier"], "compute-bound unit"
    with own_network() as network:
        found = _contest(setting, {OURS: network}, load, fewer=3)
    alone = _ceilings(setting, load, 12)
    wall = {PLAIN_4: 0.95, PLAIN_2: 0.92}
    return [
        *_efficiency(found, load, f"{what}, mid-job", middle(OURS), 0.95, wall),
        _ceiling(alone, what),
    ]


def data(setting: Setting) -> list[Row]:
    """Units whose tensors are as much work as their model. The whole job is judged: by its middle
    most inputs have travelled already."""
    load, what = LOADS["features"], "data-heavy unit"
    with own_network() as network, own_network(seat=seat(UNKEPT)) as unkept:
        found = _contest(setting, {OURS: network, UNKEPT: unkept}, load, fewer=2)
    alone = _ceilings(setting, load, 32)
    bare_ms = tuple(
        bare_bytes.cpu_ms(load.input_bytes, load.output_bytes, setting.sized(UNITS, 8))
        for _ in range(setting.rounds)
    )
    boxed_ms = [ms + statistics.median(bare_ms) / 2 for ms in alone.cpu_ms(SANDBOXES)]
    return [
        *_efficiency(found, load, f"{what}, whole job", OURS, 0.82, {PLAIN_2: 0.80}),
        _ceiling(alone, what),
        Row(
            f"{what}, the same with nodes that only send, hash and write",
            ratios(alone.cpu_ms(PLAIN_2), boxed_ms),
            limit=Series("ms a unit for that", bare_ms),
            note="an estimate: the two are measured apart, and added",
        ),
    ]


def _contest(setting: Setting, ours: dict[str, OwnNetwork], load: Load, fewer: int) -> Outcome:
    """The others need no run-up: plain processes get so many times ``fewer`` units, and the peers
    half of that."""

    def units_for(name: str) -> int:
        part = 1 if name in ours else 2 * fewer if name in PEERS else fewer
        return setting.sized(UNITS // part // 2 * 2, 8)

    return contest(ours, load, units_for, setting.rounds, setting.note)


def _ceilings(setting: Setting, load: Load, units: int) -> Outcome:
    setting.note(f"{load.name}: {SANDBOXES}")
    return ceilings(load, units, setting.sized(SHORT_TURNS, 1))


def _ceiling(alone: Outcome, what: str) -> Row:
    plain_ms = alone.cpu_ms(PLAIN_2)
    return Row(
        f"{what}, at best: processor time of {PLAIN_2} to that of {SANDBOXES}",
        ratios(plain_ms, alone.cpu_ms(SANDBOXES)),
        peers=(Series(PLAIN_4, ratios(plain_ms, alone.cpu_ms(PLAIN_4))),),
        note=f"{len(plain_ms)} short turns each",
    )


def _efficiency(
    found: Outcome, load: Load, what: str, judged: str, cpu: float, wall: dict[str, float]
) -> list[Row]:
    beside = [name for name in (*found.runs, middle(OURS), *_there(found)) if name != judged]
    plain_ms = found.cpu_ms(PLAIN_2)
    rows = [
        Row(
            f"{what}, processor time of {PLAIN_2} to ours",
            ratios(plain_ms, found.cpu_ms(judged)),
            Target(cpu, True, CPU_NOISE),
            Series(f"{PLAIN_2}, ms", plain_ms),
            tuple(
                Series(name, ratios(plain_ms, found.cpu_ms(name))) for name in (PLAIN_4, *beside)
            ),
            _noted(found, f"{load}; ms a unit: {', '.join(map(str, _costs(found)))}"),
        )
    ]
    rows.append(
        Row(
            f"{what}, the sandboxes' share of our processor time",
            tuple((run.whole if judged == OURS else run).sandboxed for run in found.runs[OURS]),
            note="within one job, so that the machine's changing speed cancels out",
        )
    )
    for limit, target in wall.items():
        theirs = found.rates(limit)
        rows.append(
            Row(
                f"{what}, speed to that of {limit}",
                ratios(found.rates(judged), theirs),
                Target(target, True, WALL_NOISE),
                Series(f"{limit}, executions a second", theirs),
                tuple(Series(name, ratios(found.rates(name), theirs)) for name in beside),
            )
        )
    return rows


def _costs(found: Outcome) -> tuple[Series, ...]:
    """Milliseconds of processor time for a unit of our whole jobs, by the kind of process."""
    runs = found.runs[OURS]
    return tuple(
        Series(f"our {kind}", tuple(1000 * run.cpu_s[kind] / run.settled for run in runs))
        for kind in runs[0].cpu_s
    )


def _halved(rates: tuple[float, ...]) -> tuple[float, ...]:
    """Units of two executions each."""
    return tuple(rate / 2 for rate in rates)


def _there(found: Outcome) -> list[str]:
    return [name for name in PEERS if name in found.paces]


def _noted(found: Outcome, note: str) -> str:
    return "; ".join([note, *(f"{name}: {why}" for name, why in found.problems.items())])


def first(setting: Setting) -> list[Row]:
    """From handing a job over to its first certificate, on a network without other work."""
    jobs = setting.sized(100, 5)
    halves, longest, tried = [], [], []
    with own_network() as network:
        _first_certificate_s(network, 0)
        for turn in range(setting.rounds):
            setting.note(f"first certificate, round {turn + 1} of {setting.rounds}")
            seeds = range(1 + turn * jobs, 1 + (turn + 1) * jobs)
            times = [_first_certificate_s(network, seed) for seed in seeds]
            halves.append(percentile([whole for _, whole in times], 50))
            longest.append(percentile([whole for _, whole in times], 99))
            tried.append(percentile([before for before, _ in times], 50))
    what, note = "publish to first certificate, s", f"{jobs} jobs of 4 tiny units a round"
    before = Series("until it was tried and announced", tuple(tried))
    return [
        Row(f"{what}, p50", tuple(halves), Target(0.5, False, WALL_NOISE), None, (before,), note),
        Row(f"{what}, p99", tuple(longest), Target(2, False, WALL_NOISE), note=note),
    ]


def _first_certificate_s(network: OwnNetwork, seed: int) -> tuple[float, float]:
    """Seconds from handing a job over until the publisher has told the network, and until the first
    certificate."""
    model, inputs = LOADS["tiny"].write(network.folder / "loads", 4, seed)
    began = time.time()
    job = network.submit(LOADS["tiny"], model, inputs)
    told = time.time()
    while network.ask(network.publisher, "job", job=job)["state"] == "active":
        time.sleep(LOOK_EVERY_S)
    course = network.ask(network.publisher, "account", job=job)["course"]
    if course["first_certified_ms"] is None:
        raise P2pfleetError(f"No unit of job {job} was certified.")
    return told - began, course["first_certified_ms"] / 1000 - began


def large(setting: Setting) -> list[Row]:
    """One job of 100,000 units: does its end cost more than its beginning?"""
    units = setting.sized(100_000, 1_000)
    # The beginning is when units come back, not while they are cut and the model is loaded.
    # By executions: the publisher lags, and settles its last tenth when all others are idle.
    shares = (0.001, *(tenth / 10 for tenth in range(1, 11)))
    runs = []
    for turn in range(setting.rounds):
        setting.note(f"one job of {units:,} tiny units, round {turn + 1} of {setting.rounds}")
        with own_network() as network:
            runs.append(network.run(LOADS["tiny"], units, shares=shares, of_executions=True))
    first, fifth, last = (
        tuple(_a_unit_ms(*run.moments[tenth : tenth + 2]) for run in runs) for tenth in (1, 5, 10)
    )
    beside = (
        Series("ms a unit in the first tenth", first),
        Series("the fifth", fifth),
        Series("the last", last),
        Series("seconds in all", tuple(run.wall_s for run in runs)),
    )
    what = f"{units:,} units in one job"
    return [
        Row(
            f"{what}, processor time of the last 10 % to that of the first",
            ratios(last, first),
            Target(1.1, False, CPU_NOISE),
            peers=beside,
        ),
        Row(
            f"{what}, MB of the publisher at most",
            tuple(run.moments[-1].publisher_mb for run in runs),
            Target(500, False),
        ),
    ]


def _a_unit_ms(since: Moment, until: Moment) -> float:
    """Processor time of everything for each unit that was executed twice between two moments."""
    return (until.spent_s - since.spent_s) * 1000 / max(1, (until.executed - since.executed) / 2)


# ---- nodes ---------------------------------------------------------------------------------------


def idle_node(setting: Setting, paused: bool = False) -> list[Row]:
    """Nodes that have nothing to do, each with eight others."""
    nodes, seconds = setting.sized(9, 3), float(setting.sized(20, 3))
    setting.note(f"{nodes} {'paused' if paused else 'idle'} nodes")
    settle_s = 5.0 if setting.quick else idle.SETTLE_S
    return idle.measure(nodes, seconds, setting.rounds, paused=paused, settle_s=settle_s)


def blob(setting: Setting) -> list[Row]:
    """A large blob from one node to another."""
    megabytes = setting.sized(256, 8)
    setting.note(f"a blob of {megabytes} MB")
    return bench_bulk.measure(megabytes, 3 * setting.rounds)  # a round is a second, and noisy


def commands(setting: Setting) -> list[Row]:
    """Commands that people wait for, beside an interpreter that does nothing."""
    with own_network(1) as network:
        folder = str(network.network.folder(network.publisher))
        nothing = [sys.executable, "-c", "pass"]
        asked = {
            "p2pfleet --help": [*PROGRAM, "--help"],
            "p2pfleet status": [*PROGRAM, "status", "--data-dir", folder],
        }
        spent: dict[str, list[float]] = {name: [] for name in (*asked, "")}
        for turn in range(setting.rounds + 1):
            setting.note(f"commands, round {turn} of {setting.rounds}")
            for name, command in (*asked.items(), ("", nothing)):
                seconds = _cpu_s(command)
                if turn:  # before, modules were compiled and read from the disk
                    spent[name].append(seconds)
    limit = Series("an interpreter", tuple(spent.pop("")))
    return [
        Row(f"{name}, s of processor time", tuple(rounds), Target(0.3, False, CPU_NOISE), limit)
        for name, rounds in spent.items()
    ]


def _cpu_s(command: list[str]) -> float:
    """Processor time of a command and of what it started."""
    before = os.times()
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    after = os.times()
    return after.children_user + after.children_system - before[2] - before[3]


def start(setting: Setting) -> list[Row]:
    """From starting a node again to its first peer."""
    interruptions, times = Interruptions(), []
    # Not forked from a process that has loaded everything: as on a machine of its own.
    alone = replace(HERE, command=lambda command: ["env", *command])
    with own_network(seat=alone) as network:
        for turn in range(setting.rounds):
            number = 1 + turn % (VOLUNTEERS - 1)  # not the one that the others know from their file
            setting.note(f"start, round {turn + 1} of {setting.rounds}")
            began = time.monotonic()
            network.network.restart(number, interruptions)
            while not (network.network.ask(number, "status") or {"peers": 0})["peers"]:
                if time.monotonic() - began > START_PATIENCE_S:
                    raise P2pfleetError(f"Node {number} found no peer in a minute.")
                time.sleep(LOOK_EVERY_S)
            times.append(time.monotonic() - began)
    what = "node start to first peer on a known network, s"
    return [Row(what, tuple(times), Target(5, False, WALL_NOISE))]


# ---- all of them ---------------------------------------------------------------------------------

PARTS: dict[str, Callable[[Setting], list[Row]]] = {
    "compute": compute,
    "data": data,
    "tiny": tiny,
    "first": first,
    "blob": blob,
    "idle": idle_node,
    "paused": partial(idle_node, paused=True),
    "commands": commands,
    "start": start,
    "large": large,
}
