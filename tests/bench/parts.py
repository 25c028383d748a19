"""Define the measurements of ``bench.py``. Each part is a function that returns its rows.

The targets assume four volunteers and a publisher on a machine with two cores. Jobs use the public
API and are measured from start to end.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import idle
from contest import BARE, CHECKOUT, NATS, OURS, POOL, Outcome, contest
from loads import FEATURES, MINILM, RESNET, TINY, Load
from rows import CPU_NOISE, WALL_NOISE, Row, Series, Target, percentile, ratios

from p2pfleet import Client, Job
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.local.cluster import HERE, PROGRAM, LocalNetwork, Seat
from p2pfleet.node.signals import Interruptions
from tests.bench.accounting import SHARES
from tests.bench.embedders import EMBEDDERS, PEERS_PYTHON

LOOK_EVERY_S = 0.02
START_PATIENCE_S = 60.0
VOLUNTEERS = 4

TINY_RATE = "tiny items a second"
MINILM_COST = "MiniLM, default terms: cost of a result"
DATA_EFFICIENCY = "data-heavy items: CPU efficiency over the whole job"


@dataclass(frozen=True)
class Setting:
    """How often and how much; ``quick`` only shows that a part works."""

    rounds: int
    quick: bool
    note: Callable[[str], None]

    def sized(self, whole: int, quick: int) -> int:
        return quick if self.quick else whole

    def contest(self, load: Load, items: Mapping[str, int], **more: Any) -> Outcome:
        counts = {name: self.sized(count, 8) for name, count in items.items()}
        return contest(load, counts, self.rounds, self.note, **more)


# ---- jobs ----------------------------------------------------------------------------------------


def tiny(setting: Setting) -> list[Row]:
    """Items that cost nothing: what is left is the network around them."""
    slower = {"Dask": 500, "hivemind": 2_000, "loky": 4_000}
    found = setting.contest(TINY, {POOL: 10_000, OURS: 10_000, NATS: 10_000, **slower})
    rates = tuple(Series(name, found.rates(name)) for name in (POOL, *found.peers))
    rows = [Row(TINY_RATE, found.rates(OURS), peers=rates, note=found.noted(TINY.title))]
    what, target = "tiny items: rate over that of NATS", Target(1, True, WALL_NOISE)
    if NATS in found.peers:
        rows.append(Row(what, ratios(found.rates(OURS), found.rates(NATS)), target))
    else:
        rows.append(Row(what, (), target, note=found.problems[NATS]))
    rows.append(_cost("tiny items: cost of a result", found, 1.5))
    # Two replicas fetch the input, and the publisher fetches one output.
    beyond = tuple((run.wire_bytes - 3 * 1024) / 2 for run in found.runs[OURS])
    what = "tiny items: bytes on the wire for an item and replica, beyond its tensors"
    return [*rows, Row(what, beyond, Target(100, False), note="all that crossed the loopback")]


def minilm(setting: Setting) -> list[Row]:
    """A published model on default terms, which no volunteer has seen before."""
    found = setting.contest(MINILM, {POOL: 400, OURS: 400, NATS: 100, "loky": 100})
    return [_cost(MINILM_COST, found, 2.25)]


def confidence(setting: Setting) -> list[Row]:
    """The same model with a confidence instead of a quorum, after a small job."""
    small = setting.sized(40, 4)
    found = setting.contest(MINILM, {POOL: 600, OURS: 600}, terms={"confidence": 0.99}, first=small)
    return [_cost(f"MiniLM, confidence 0.99, after {small} items: cost of a result", found, 1.3)]


def _cost(what: str, found: Outcome, most: float) -> Row:
    plain = found.cpu_ms(POOL)
    return Row(
        what,
        ratios(found.cpu_ms(OURS), plain),
        Target(most, False, CPU_NOISE),
        Series(f"{POOL}, ms an item", plain),
        tuple(Series(name, ratios(found.cpu_ms(name), plain)) for name in found.peers),
        found.noted(found.shares(OURS)),
    )


def data(setting: Setting) -> list[Row]:
    """Items whose tensors are as much work as their model. Audits are off, so that it compares
    two executions with two."""
    items = {BARE: 400, OURS: 400, NATS: 100, "loky": 100}
    found = setting.contest(FEATURES, items, terms={"audit": 0})
    twice = [2 * ms for ms in found.cpu_ms(BARE)]
    return [
        Row(
            DATA_EFFICIENCY,
            ratios(twice, found.cpu_ms(OURS)),
            Target(0.75, True, CPU_NOISE),
            Series(f"{BARE}, ms an item", found.cpu_ms(BARE)),
            tuple(Series(name, ratios(twice, found.cpu_ms(name))) for name in found.peers),
            found.noted(f"{FEATURES.title}; {found.shares(OURS)}"),
        )
    ]


def _measured(setting: Setting, module: str, *arguments: object) -> list[dict[str, Any]]:
    """Run a module once in each round, and return the figures that it prints."""
    found = []
    for turn in range(setting.rounds):
        setting.note(f"{module}, round {turn + 1} of {setting.rounds}")
        command = [sys.executable, "-m", f"tests.bench.{module}", *map(str, arguments)]
        done = subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, check=True)
        found.append(json.loads(done.stdout))
    return found


def call(setting: Setting) -> list[Row]:
    """One call of ResNet-50 in a volunteer's sandbox, beside onnxruntime's defaults."""
    found = _measured(setting, "one_call", RESNET.name, setting.sized(100, 4))
    sandboxed, plain = (tuple(each[key] for each in found) for key in ("sandbox_ms", "plain_ms"))
    what = "ResNet-50: a call in the sandbox over default onnxruntime"
    limit = Series("default onnxruntime, ms", plain)
    return [Row(what, ratios(sandboxed, plain), Target(1.05, False, CPU_NOISE), limit)]


def generation(setting: Setting) -> list[Row]:
    """Uneven prompts and answers with SmolLM2-135M in float32, beside what people would use."""
    model, prompts = ("tiny", 8) if setting.quick else ("smollm2", 128)
    found = _measured(setting, "generation", model, prompts)
    rounds = {key: tuple(each[key] for each in found) for key in found[0]}
    names = {"plain": "plain onnxruntime", "genai": "onnxruntime-genai", "llama": "llama.cpp f16"}
    rates = {
        who: Series(
            f"{names.get(who, 'the sandbox')}, tokens/s",
            ratios(rounds[f"{who}: tokens"], rounds[f"{who}: s"]),
        )
        for who in ("builder", "optimum", *names)
        if f"{who}: s" in rounds
    }
    rival = "plain" if setting.quick else "genai"
    others = [rates[who] for who in (rival, "llama") if who in rates]
    note = "llama.cpp is not measured"
    if "llama" in rates:
        note = f"{max(rounds['llama: differ'])} answers of llama.cpp differ from those in float32"
    rows = [
        Row(
            f"generation, {export} export: tokens a second in the sandbox over {names[rival]}",
            ratios(rates[who].rounds, rates[rival].rounds),
            Target(1, True, CPU_NOISE),
            peers=(rates[who], *others),
            note=note,
        )
        for who, export in (("builder", "the builder's"), ("optimum", "Optimum's"))
    ]
    for terms, most in (("default terms", 2.2), ("quorum 1", 1.35)):
        rows.append(
            Row(
                f"generation, {terms}: cost of {prompts} answers over a plain batched loop",
                ratios(rounds[f"{terms}: s"], rounds["plain: s"]),
                Target(most, False, CPU_NOISE),
                Series("plain onnxruntime, s", rounds["plain: s"]),
                tuple(Series(f"{kind}, s", rounds[f"{terms}: {kind}"]) for kind in SHARES.values()),
                f"{found[0]['plain: tokens']:,} tokens, all equal to those of the plain loop",
            )
        )
    return rows


def quantised(setting: Setting) -> list[Row]:
    """SmolLM2-135M at int4 and int8 beside llama.cpp's 4 bits, and what a schema costs."""
    model, prompts = ("tiny", 8) if setting.quick else ("smollm2", 64)
    found = _measured(setting, "quantised", model, prompts)
    rounds = {key: tuple(each[key] for each in found) for key in found[0]}
    names = {"int4": "int4", "int8": "int8", "llama": "llama.cpp Q4_0"}
    rates = tuple(Series(f"{names[who]}, tokens/s", rounds[who]) for who in names if who in rounds)
    what = "generation at int4: tokens a second in the sandbox over llama.cpp's Q4_0"
    over = ratios(rounds["int4"], rounds["llama"]) if "llama" in rounds else ()
    note = "" if over else "llama.cpp is not measured"
    cost = "generation under a schema: time of a token over that of a free one"
    return [
        Row(what, over, Target(0.8, True, CPU_NOISE), peers=rates, note=note),
        Row(cost, rounds["schema"], Target(1.05, False, CPU_NOISE)),
    ]


def labelling(setting: Setting) -> list[Row]:
    """Texts labelled by SmolLM3-3B, beside llama.cpp and release 0.5.0."""
    found = _measured(setting, "labelling", *(("tiny", 4) if setting.quick else ("smollm3", 32)))
    names, rows = {"ours": "the sandbox", "llama": "llama.cpp", "0.5.0": "release 0.5.0"}, []
    for work, who, least in (
        ("choices", "0.5.0", 1.4),
        ("int8", "0.5.0", 1.25),
        ("int8", "llama", 1),
        ("int4", "0.5.0", 1),
        ("int4", "llama", 1),
    ):
        what = f"labelling, {work}: rows for a second of a core over {names[who]}"
        target = Target(least, True, CPU_NOISE)
        if who in (first := found[0][work]):
            ours, theirs = (
                Series(f"{names[one]}, rows/s", tuple(x[work][one]["rows_per_s"] for x in found))
                for one in ("ours", who)
            )
            note = f"{first[who]['equal']['all']:.0%} of the rows are equal"
            over = ratios(ours.rounds, theirs.rounds)
            rows.append(Row(what, over, target, peers=(ours, theirs), note=note))
        else:
            rows.append(Row(what, (), target, note=f"{names[who]} is not measured"))
    return rows


def speech(setting: Setting) -> list[Row]:
    """whisper-tiny on real speech, beside faster-whisper in float32 and int8."""
    found = _measured(
        setting, "speech", *(("random", 1) if setting.quick else ("whisper-tiny", 54))
    )
    rounds = {key: tuple(each[key] for each in found) for key in found[0]}
    rivals = [
        Series(f"faster-whisper {one}, s", rounds[one])
        for one in ("float32", "int8")
        if one in rounds
    ]
    return [
        Row(
            f"speech, {who}: processor time for a minute over faster-whisper in float32",
            ratios(rounds[who], rounds["float32"]) if rivals else (),
            Target(most, False, CPU_NOISE),
            peers=(
                *(
                    Series(f"{key}, s", rounds[key])
                    for key in rounds
                    if key.startswith((who, "preparing"))
                ),
                *rivals,
            ),
            note="" if rivals else "faster-whisper is not measured",
        )
        for who, most in (("sandbox", 0.9), ("default terms", 2.1), ("quorum 1", 1.15))
    ]


def embedding(setting: Setting) -> list[Row]:
    """Sentences through MiniLM, beside the libraries that people would use instead."""
    if not PEERS_PYTHON.exists():
        raise P2pfleetError("fastembed and sentence-transformers are not installed (make peers)")
    count = setting.sized(5_000, 40)
    found = _measured(setting, "embedding", count)
    rounds = {key: tuple(each[key] for each in found) for key in found[0]}
    rates = {name: Series(f"{name}, sentences/s", rounds[name]) for name in ("sandbox", *EMBEDDERS)}
    what = "embedding: sentences a second in the sandbox over fastembed"
    over = ratios(rounds["sandbox"], rounds["fastembed"])
    limit = rates.pop("plain onnxruntime")
    rows = [Row(what, over, Target(1.3, True, CPU_NOISE), limit, tuple(rates.values()))]
    for terms, most in (("default terms", 1.8), ("quorum 1", 1.0)):
        shares = (key for key in rounds if key.startswith(f"{terms}: "))
        rows.append(
            Row(
                f"embedding, {terms}: cost of {count:,} checked sentences over fastembed",
                ratios(rounds[terms], rounds["fastembed_s"]),
                Target(most, False, CPU_NOISE),
                Series("fastembed, s", rounds["fastembed_s"]),
                tuple(Series(f"{key.partition(': ')[2]}, s", rounds[key]) for key in shares),
            )
        )
    return rows


def slots(setting: Setting) -> list[Row]:
    """Four children with SmolLM2-135M in float32, beside one that shares nothing."""
    found = _measured(setting, "slots", "tiny" if setting.quick else "optimum")
    rounds = {key: tuple(each[key] for each in found) for key in found[0]}

    def row(what: str, key: str, unit: str, target: Target | None = None) -> Row:
        four, one = rounds[f"all_{key}"], rounds[f"one_{key}"]
        beside = Series(f"one slot, {unit}", one), (Series(f"four slots, {unit}", four),)
        return Row(f"SmolLM2, four slots over one: {what}", ratios(four, one), target, *beside)

    return [
        row("memory", "mb", "MB", Target(2, False)),
        row("peak memory while loading", "peak_mb", "MB"),
        row("time of a call", "call_ms", "ms", Target(1.05, False, WALL_NOISE)),
    ]


def million(setting: Setting) -> list[Row]:
    """One job of a million items: its memory, and whether its end costs more than its beginning."""
    items = setting.sized(1_000_000, 20_000)
    found = _measured(setting, "large_job", items)
    keys = ("first_ms", "early_ms", "late_ms", "last_ms", "peak_mb", "seconds")
    first, early, late, last, memory, seconds = (tuple(one[key] for one in found) for key in keys)
    beside = (Series("ms an item in the first", first), Series("seconds in all", seconds))
    what = f"{items:,} tiny items in one job"
    return [
        Row(f"{what}: MB of the publisher", memory, Target(500, False)),
        Row(
            f"{what}: CPU time of the last tenth over the first",
            ratios(last, first),
            Target(1.1, False, CPU_NOISE),
            peers=beside,
        ),
        # The first tenth also pays for work in flight, and the last one gains it.
        Row(
            f"{what}: CPU time of tenths 6 to 9 over tenths 2 to 5",
            ratios(late, early),
            Target(1.1, False, CPU_NOISE),
            peers=(Series("ms an item in the earlier ones", early),),
        ),
    ]


def first(setting: Setting) -> list[Row]:
    """From handing a job over to its first certified result, on a network without other work."""
    jobs = setting.sized(40, 5)
    halves, longest = [], []
    with Client.local(VOLUNTEERS) as client:
        _first_result_s(client, 0)
        for turn in range(setting.rounds):
            setting.note(f"first result, round {turn + 1} of {setting.rounds}")
            seeds = range(1 + turn * jobs, 1 + (turn + 1) * jobs)
            times = [_first_result_s(client, seed) for seed in seeds]
            halves.append(percentile(times, 50))
            longest.append(max(times))
    what, note = "publishing to the first result, s", f"{jobs} jobs of 4 tiny items a round"
    return [
        Row(f"{what}, median", tuple(halves), Target(0.5, False, WALL_NOISE), note=note),
        Row(f"{what}, longest", tuple(longest), Target(2, False, WALL_NOISE), note=note),
    ]


def _first_result_s(client: Client, seed: int) -> float:
    began = time.monotonic()
    job = client.publish(Job(TINY.model, TINY.items(4, seed)))
    next(job.results())
    took = time.monotonic() - began
    job.wait()
    return took


@contextmanager
def _network(nodes: int, seat: Seat = HERE) -> Iterator[LocalNetwork]:
    interruptions = Interruptions()
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        network = LocalNetwork(Path(folder), lambda text: None)
        try:
            network.up(nodes, 0, interruptions, while_we_live=True, seats=(seat,) * nodes)
            yield network
        finally:
            network.down(interruptions)


# ---- on a home line ------------------------------------------------------------------------------


def _rounds(setting: Setting, module: str, name: str) -> dict[str, tuple[float, ...]]:
    found = _measured(setting, module, name, *["--quick"] * setting.quick)
    return {key: tuple(each[key] for each in found) for key in found[0]}


def line(setting: Setting) -> list[Row]:
    """What a job costs its publisher on 20 Mbit/s up, when volunteers compute all of it."""
    rows = []
    for name, what, most in (
        ("sentences", "one of 20,000 sentences", 250),
        ("pictures", "a 224 x 224 picture", 140_000),
        ("prompts", "a prompt", 0),
    ):
        found = _rounds(setting, "line", name)
        sent = Series("bytes sent", found["sent"])
        node = Series("node's ms", tuple(1000 * one for one in found["node_s"]))
        received = Series("bytes received", found["received"])
        if most:
            title, target = f"home line: bytes sent for {what}", Target(most, False)
            rows.append(Row(title, sent.rounds, target, peers=(received, node)))
        else:
            title, target = f"home line: node's ms for {what}", Target(1.5, False, CPU_NOISE)
            rows.append(Row(title, node.rounds, target, peers=(sent, received)))
    found = _rounds(setting, "line", "copies")
    for name, how in (("online", "online"), ("detached", "with custody for --detach")):
        what = f"home line: copies of the inputs sent, two shards, {how}"
        rows.append(Row(what, found[name], Target(1.2, False)))
    found = _rounds(setting, "line", "slow")
    what = "home line: a job's time with a further volunteer that is 20 times slower"
    over, without = ratios(found["with"], found["without"]), Series("without, s", found["without"])
    return [*rows, Row(what, over, Target(1.1, False, WALL_NOISE), without)]


def dozen(setting: Setting) -> list[Row]:
    """The simulator beside twelve real nodes on home lines."""
    found, rows = _rounds(setting, "line", "dozen"), []
    for name, what in (("sent", "bytes sent"), ("received", "bytes received"), ("seconds", "time")):
        real, simulated = (
            Series("real", found[name]),
            Series("simulated", found[f"simulated {name}"]),
        )
        off = tuple(100 * abs(one - 1) for one in ratios(simulated.rounds, real.rounds))
        title = f"simulator against a dozen real nodes: % of difference in {what}"
        rows.append(Row(title, off, Target(20, False), real, (simulated,)))
    return rows


def alone(setting: Setting) -> list[Row]:
    """Whole commands with hardly any help, beside what a researcher would run instead."""
    if not PEERS_PYTHON.exists():
        raise P2pfleetError("fastembed is not installed (make peers)")
    rows = []

    def add(what: str, ours: str, theirs: str, target: Target) -> None:
        over = ratios(found[ours], found[theirs])
        rows.append(Row(what, over, target, Series("that, s", found[theirs])))

    for name, job in (("photos", "1,000 photos"), ("sentences", "5,000 sentences")):
        found = _rounds(setting, "alone", name)
        for key, who in (("none", "no volunteer"), ("one", "one volunteer")):
            what = f"{job}, {who}: wall time over plain onnxruntime"
            add(what, key, f"plain_{key}", Target(1.3, False, WALL_NOISE))
    what = "embed --local, 5,000 sentences: processor time over"
    add(f"{what} the plain loop", "local_cpu", "plain_one_cpu", Target(1.3, False, CPU_NOISE))
    add(f"{what} default fastembed", "local_cpu", "fastembed_cpu", Target(1, False, CPU_NOISE))
    return rows


# ---- nodes ---------------------------------------------------------------------------------------


def idle_node(setting: Setting, paused: bool = False) -> list[Row]:
    """Nodes that have nothing to do, each with eight others."""
    nodes, seconds = setting.sized(9, 3), float(setting.sized(20, 3))
    setting.note(f"{nodes} {'paused' if paused else 'idle'} nodes")
    settle_s = 5.0 if setting.quick else idle.SETTLE_S
    return idle.measure(nodes, seconds, setting.rounds, paused=paused, settle_s=settle_s)


def commands(setting: Setting) -> list[Row]:
    """Commands that people wait for, beside an interpreter that does nothing."""
    with _network(1) as network:
        folder = str(network.folder(0))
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
    with _network(VOLUNTEERS, alone) as network:
        for turn in range(setting.rounds):
            number = 1 + turn % (VOLUNTEERS - 1)  # not the one that the others know from their file
            setting.note(f"start, round {turn + 1} of {setting.rounds}")
            began = time.monotonic()
            network.restart(number, interruptions)
            while not (network.ask(number, "status") or {"peers": 0})["peers"]:
                if time.monotonic() - began > START_PATIENCE_S:
                    raise P2pfleetError(f"Node {number} found no peer in a minute.")
                time.sleep(LOOK_EVERY_S)
            times.append(time.monotonic() - began)
    what = "node start to first peer on a known network, s"
    return [Row(what, tuple(times), Target(5, False, WALL_NOISE))]


def local(setting: Setting) -> list[Row]:
    """The whole command for a few rows with the model cached, beside that of release 0.2.0."""
    (found,) = _measured(replace(setting, rounds=1), "local_start", setting.rounds)
    ours, release = tuple(found["ours_s"]), tuple(found["release_s"])
    what = "embed --local, 20 rows: wall time over that of 0.2.0"
    beside = (Series("now, s", ours), Series("0.2.0, s", release))
    return [Row(what, ratios(ours, release), Target(0.5, False, WALL_NOISE), peers=beside)]


def notebook(setting: Setting) -> list[Row]:
    """``Client.local()``, beside the command, sentence-transformers and release 0.5.0."""
    count = setting.sized(500, 20)
    (found,) = _measured(replace(setting, rounds=1), "local_client", setting.rounds, count)

    def row(what: str, ours: str, other: str, target: Target) -> Row:
        what = f"Client.local(), {what} over that of {other}"
        if other not in found:
            return Row(what, (), target, note="run 'make peers'")
        beside = tuple(Series(f"{name}, s", tuple(found[name])) for name in (ours, other))
        return Row(what, ratios(found[ours], found[other]), target, peers=beside)

    whole = partial(row, f"{count} sentences: processor time", "Client.local()")
    further = partial(row, "a further call: wall time", "now")
    return [
        whole("embed --local", Target(1.15, False, CPU_NOISE)),
        whole("sentence-transformers", Target(1, False, CPU_NOISE)),
        further("0.5.0", Target(0.2, False, WALL_NOISE)),
        further("0.5.0 with own cores", Target(0.2, False, WALL_NOISE)),
    ]


# ---- all of them ---------------------------------------------------------------------------------

PARTS: dict[str, Callable[[Setting], list[Row]]] = {
    "tiny": tiny,
    "minilm": minilm,
    "confidence": confidence,
    "call": call,
    "embedding": embedding,
    "data": data,
    "generation": generation,
    "quantised": quantised,
    "labelling": labelling,
    "speech": speech,
    "slots": slots,
    "million": million,
    "first": first,
    "line": line,
    "dozen": dozen,
    "alone": alone,
    "idle": idle_node,
    "paused": partial(idle_node, paused=True),
    "commands": commands,
    "start": start,
    "local": local,
    "notebook": notebook,
}
