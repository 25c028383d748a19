"""``p2pfleet sim``: run scenarios in the deterministic simulator."""

from __future__ import annotations

import gc
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click
import msgspec

from p2pfleet.cli.dev.sim_home import run_home
from p2pfleet.cli.jobs.term_options import term_option
from p2pfleet.cli.options import FILE, with_output
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.rules.terms import QUORUM
from p2pfleet.resources import resource_path
from p2pfleet.system.console import quote

if TYPE_CHECKING:
    from p2pfleet.sim.run import Outcome
    from p2pfleet.sim.scenario import Scenario

SEEDS_MAX = 10_000
VEHICLES_MAX = 100_000_000
STORY_LINES = 200
NEWS_AFTER_S = 20.0
ALL = "all"
_OF_SCALE = {"--units", "--seconds", "--quorum", "--unit-seconds"}
_OF_SCENARIOS = {"--seeds", "--story", "--traces"}
_MISPLACED = (
    (
        {"table", "scale", "scenario"}, {"--vehicles"},
        "--vehicles needs a fleet model, such as: sim fleet.",
    ),
    (
        {"home"},
        {"SCENARIO", "--table", "--scale", "--vehicles", *_OF_SCALE, *_OF_SCENARIOS} - {"--quorum"},
        "--home takes only --volunteers, --hours, --quorum and --seed.",
    ),
    (
        {"table", "scale", "file"}, {"--volunteers", "--hours"},
        "--volunteers and --hours need --home.",
    ),
    (
        {"file"}, _OF_SCALE,
        "--units, --seconds, --quorum and --unit-seconds need --scale.",
    ),
    ({"fleet"}, _OF_SCENARIOS, "a fleet model does not take --seeds, --story or --traces."),
)  # fmt: skip
"""The modes that refuse some options, and the error. A "file" is a scenario or a fleet model."""


@click.command(epilog=exit_codes())
@click.argument("scenario", required=False)
@click.option(
    "--table",
    "table_name",
    type=click.Choice(["credibility"]),
    help="Print the error rates and costs of the validation rule under attack.",
)
@click.option("--quick", is_flag=True, help="Compute a rough --table in seconds.")
@click.option("--check", is_flag=True, help="Check cells of the --table in the full simulator.")
@click.option(
    "--scale",
    "sizes",
    metavar="NODES,...",
    help="Measure the cost per unit at these network sizes, such as 32,128,512.",
)
@click.option(
    "--units",
    type=click.IntRange(1, 1_000),
    metavar="N",
    help="Units per node with --scale (default: 2).",
)
@click.option(
    "--seconds",
    type=click.IntRange(1, 3_600),
    metavar="S",
    help="Stop each --scale run after S simulated seconds.",
)
@term_option(
    "quorum",
    help="The quorum of the job in a --scale run (default: 2), or of the task in a --home run.",
)
@click.option(
    "--unit-seconds",
    type=click.IntRange(1, 30),
    metavar="S",
    help="The mean time of a unit in a --scale run (default: 4).",
)
@click.option(
    "--home",
    metavar="JOB,...",
    help="Simulate the speed-up over a laptop on a home line: minilm, resnet, smollm2, smollm3, "
    "whisper-small, 'all', or a file with another job and network. Assumes Linux volunteers.",
)
@click.option(
    "--volunteers",
    metavar="N,...",
    help="Numbers of volunteers with --home, such as 1,5,50 (default: 50, or the file's).",
)
@click.option(
    "--hours",
    type=click.FloatRange(0, 100, min_open=True),
    metavar="H",
    help="The time that a --home job takes the laptop alone (default: 6, or the file's rows).",
)
@click.option(
    "--seed",
    type=click.IntRange(0, 2**63 - 1),
    default=0,
    show_default=True,
    metavar="S",
    help="The first seed.",
)
@click.option(
    "--seeds",
    type=click.IntRange(1, SEEDS_MAX),
    default=1,
    show_default=True,
    metavar="N",
    help="Number of consecutive seeds to run.",
)
@click.option(
    "--vehicles",
    type=click.IntRange(1, VEHICLES_MAX),
    metavar="N",
    help="Number of vehicles in a fleet model (default: from its file).",
)
@click.option(
    "--story",
    type=click.IntRange(0),
    metavar="UNIT",
    help="Print every event that touched this unit (one seed only).",
)
@click.option(
    "--job",
    type=click.IntRange(0),
    default=0,
    metavar="NUMBER",
    help="The job that --story refers to: its position in the scenario, from 0.",
)
@click.option(
    "--traces",
    type=FILE,
    metavar="FILE",
    help="Write the scenario, seed and trace hash of each run to FILE, one per line.",
)
@with_output
def sim(
    output: Output, scenario: str | None, table_name: str | None, quick: bool, check: bool,
    sizes: str | None, units: int | None, seconds: int | None,
    quorum: int | Literal["trusted"] | None,
    unit_seconds: int | None, home: str | None, volunteers: str | None, hours: float | None,
    seed: int, seeds: int, vehicles: int | None, story: int | None, job: int, traces: Path | None,
) -> None:  # fmt: skip
    """Run a scenario in the deterministic simulator.

    SCENARIO is a file, the name of one in testnet/scenarios, or 'all'. The same scenario and seed
    give the same run and trace hash. If a check fails, the command prints the events that led to
    it and how to reproduce them, and exits with 1. A bound on the mean share of wrong results
    passes only with as many --seeds as the scenario requires. The error bound that each job prints
    is compared with the true share of wrong results.

    A scenario of kind "fleet" runs a statistical model of parked cars instead of the simulator.
    """
    values = {
        "SCENARIO": scenario, "--table": table_name, "--check": check or None, "--scale": sizes,
        "--units": units, "--seconds": seconds, "--quorum": quorum, "--unit-seconds": unit_seconds,
        "--volunteers": volunteers, "--hours": hours, "--seeds": None if seeds == 1 else seeds,
        "--vehicles": vehicles, "--story": story, "--traces": traces,
    }  # fmt: skip
    given = {name for name, value in values.items() if value is not None}
    mode = _mode(table_name, sizes, home)
    _refuse_options(mode, given)
    if mode == "file":  # it is read only now, so that a misplaced option is named first
        mode = "fleet" if _is_fleet(scenario) else "scenario"
        _refuse_options(mode, given)
    if home is not None:
        run_home(output, home, volunteers, hours, seed, quorum)
    elif quorum == "trusted":
        raise click.UsageError("--quorum trusted needs --home.")
    elif table_name is not None:
        (_cross_check if check else _credibility)(output, seed, quick)
    elif sizes is not None:
        _scale(output, sizes, seed, units, seconds, quorum, unit_seconds)
    elif scenario is None:
        raise click.UsageError("name a SCENARIO, 'all', --table credibility, --scale, or --home.")
    elif mode == "fleet":
        _fleet(output, _path(scenario), vehicles, seed)
    elif story is not None and (seeds != 1 or scenario == ALL):
        raise click.UsageError("--story needs one scenario and one seed.")
    else:
        _run_scenarios(output, scenario, range(seed, seed + seeds), story, job, traces)


def _mode(table_name: str | None, sizes: str | None, home: str | None) -> str:
    for mode, value in (("home", home), ("table", table_name), ("scale", sizes)):
        if value is not None:
            return mode
    return "file"


def _is_fleet(scenario: str | None) -> bool:
    from p2pfleet.sim.fleet.assumptions import is_fleet

    return scenario is not None and scenario != ALL and is_fleet(_path(scenario))


def _refuse_options(mode: str, given: set[str]) -> None:
    if "--check" in given and "--table" not in given:
        raise click.UsageError("--check needs --table.")
    for modes, options, message in _MISPLACED:
        if mode in modes and given & options:
            raise click.UsageError(message)


def _run_scenarios(
    output: Output, scenario: str, seeds: range, story: int | None, job: int, traces: Path | None
) -> None:
    from p2pfleet.sim.rates import bound_rate, wrong_rate
    from p2pfleet.sim.run import simulate

    # A run makes much and leaves no cycles until it ends: looking for them often is a twentieth of
    # its time.
    gc.set_threshold(100_000, 20, 100)
    runs: list[dict[str, Any]] = []
    lines: list[str] = []
    hashes: list[str] = []
    rates, bounds = [], []
    spent = 0.0
    plans = _scenarios(scenario, output)
    began = time.monotonic()
    for count, (path, plan) in enumerate(plans):
        if count and (passed := time.monotonic() - began) > NEWS_AFTER_S:
            left = passed / count * (len(plans) - count)
            output.note(f"{count} of {len(plans)} scenarios are done, about {duration(left)} left")
        if story is not None:
            lines += _story_lines(plan, seeds[0], story, job)
        outcomes = []
        for number in seeds:
            before = time.process_time()
            outcome = simulate(plan, number)
            spent += time.process_time() - before
            hashes.append(f"{plan.name} {number} {outcome.trace}")
            runs.append(_document(outcome))
            outcomes.append(outcome)
            if not outcome.held:
                output.note(f"{plan.name}, seed {number}: a check failed")
                lines += _failure(plan, path, outcome)
        lines += ["", f"{plan.name}: {plan.about}", *table(_HEADINGS, [*map(_row, outcomes)])]
        if (wrong := wrong_rate(plan, outcomes)) is not None:
            rates.append(wrong)
            lines.append(str(wrong))
        bounds.append(bound_rate(outcomes))
        lines += [str(bounds[-1])] if bounds[-1].printed else []
    if traces is not None:
        _write(traces, hashes)
    events, core_events = (sum(run[name] for run in runs) for name in ("events", "core_events"))
    rate = events / max(spent, 1e-9)
    held = all(run["held"] for run in runs) and all(each.held is not False for each in rates)
    held = held and all(each.held for each in bounds)
    lines += [
        "",
        f"{len(runs)} runs, {events} simulated events ({core_events} core events) in "
        f"{spent:.1f} s of CPU time: {rate:.0f} per second.",
        "All checks passed." if held else "Some checks FAILED.",
    ]
    document = {"held": held, "runs": runs, "events": events, "events_a_second": round(rate)}
    document |= {"rates": rates, "bounds": bounds}
    output.result(document, lines[1:] if lines[0] == "" else lines)
    if not held:
        raise SystemExit(ExitCode.FAILED)


def _credibility(output: Output, seed: int, quick: bool) -> None:
    from p2pfleet.sim.table import lines, table

    found = table(seed, quick, output.note)
    output.result(msgspec.to_builtins(found), lines(found))


def _cross_check(output: Output, seed: int, quick: bool) -> None:
    from p2pfleet.sim.table_check import cross_check, lines

    found = cross_check(seed, quick, output.note)
    output.result({**msgspec.to_builtins(found), "agrees": found.agrees}, lines(found))
    if not found.agrees:
        raise SystemExit(ExitCode.FAILED)


def _scale(
    output: Output,
    sizes: str,
    seed: int,
    units: int | None,
    seconds: int | None,
    quorum: int | None,
    unit_s: int | None,
) -> None:
    from p2pfleet.sim import scale

    try:
        wanted = [int(size) for size in sizes.split(",")]
    except ValueError:
        raise click.UsageError("--scale takes numbers, such as 32,128,512.") from None
    if not all(2 <= size <= scale.NODES_MAX for size in wanted):
        raise click.UsageError(f"--scale takes sizes from 2 to {scale.NODES_MAX} nodes.")
    units = scale.UNITS_A_NODE if units is None else units
    end_ms = scale.END_MS if seconds is None else 1_000 * seconds
    quorum, unit_s = quorum or QUORUM, unit_s or scale.UNIT_S
    if quorum > min(wanted):
        raise click.UsageError(f"a quorum of {quorum} needs at least as many nodes in --scale.")
    found = scale.scale(wanted, seed, output.note, units, end_ms, quorum, unit_s)
    done = seconds is not None or all(cost.settled == cost.units for cost in found)
    lines = [*table(scale.HEADINGS, [scale.row(cost) for cost in found]), "", *scale.legend()]
    terms = {"seed": seed, "units_a_node": units, "seconds": seconds, "quorum": quorum}
    terms["unit_seconds"] = unit_s
    document = {"done": done, **terms, "sizes": msgspec.to_builtins(found)}
    output.result(document, lines)
    if not done:
        raise SystemExit(ExitCode.FAILED)


_HEADINGS = (
    "seed", "held", "settled", "failed", "wrong", "executions", "crashes", "lost", "seconds",
    "events", "trace",
)  # fmt: skip


def _row(outcome: Outcome) -> tuple[Any, ...]:
    return (
        outcome.seed, outcome.held, outcome.settled, outcome.failed, outcome.wrong,
        outcome.executions, outcome.crashes, outcome.lost, round(outcome.ended_ms / 1000),
        outcome.events, outcome.trace[:16],
    )  # fmt: skip


def _fleet(output: Output, path: Path, vehicles: int | None, seed: int) -> None:
    from p2pfleet.sim.fleet.assumptions import load_fleet

    assumptions = load_fleet(path)
    from p2pfleet.sim.fleet.report import document, lines, report

    began = told = time.monotonic()

    def news(done: int, all_: int) -> None:
        nonlocal told
        now = time.monotonic()
        if now - told > NEWS_AFTER_S and done < all_:
            told = now
            left = (now - began) / done * (all_ - done)
            output.note(f"{done:,} of {all_:,} vehicles are done, about {duration(left)} left")

    found = report(assumptions, vehicles or assumptions.fleet.vehicles, seed, news)
    output.result(document(found), lines(found, table))


def _path(named: str) -> Path:
    """The file that is meant: a path, or the name of one in testnet/scenarios."""
    if named.endswith(".toml") or "/" in named:
        return Path(named)
    return resource_path("testnet", "scenarios", f"{named}.toml")


def _scenarios(named: str, output: Output) -> list[tuple[str, Scenario]]:
    """What to run: a file, a known scenario by name, or every known one that is a simulation."""
    from p2pfleet.sim.fleet.assumptions import is_fleet
    from p2pfleet.sim.scenario import is_simulation, load_scenario

    if named != ALL:
        return [(named, load_scenario(_path(named)))]
    folder = resource_path("testnet", "scenarios")
    others = [path for path in sorted(folder.glob("*.toml")) if not is_simulation(path)]
    for what, left_out in (
        ("scenarios for real processes", [path.name for path in others if not is_fleet(path)]),
        ("fleet models", [path.name for path in others if is_fleet(path)]),
    ):
        if left_out:
            output.note(f"skipped {what}: {', '.join(left_out)}")
    paths = [path for path in sorted(folder.glob("*.toml")) if path not in others]
    return [(path.stem, load_scenario(path)) for path in paths]


def _document(outcome: Outcome) -> dict[str, Any]:
    found = [
        msgspec.structs.asdict(one) | {"job": None if one.job is None else one.job.hex()}
        for one in outcome.violations
    ]
    plain = msgspec.to_builtins(msgspec.structs.asdict(outcome))
    return {**plain, "held": outcome.held, "violations": found}


def _failure(plan: Scenario, path: str, outcome: Outcome) -> list[str]:
    """What did not hold, how to run it again, and the story of the first unit concerned."""
    lines = ["", f"{plan.name}, seed {outcome.seed}:"]
    for found in outcome.violations:
        unit = "" if found.unit is None else f", unit {found.unit}"
        lines.append(
            f"  {found.checker} at {found.at_ms / 1000:.3f} s, {found.machine}{unit}: {found.text}"
        )
    again = f"p2pfleet sim {quote(path)} --seed {outcome.seed}"
    first = next((found for found in outcome.violations if found.unit is not None), None)
    if first is None or first.unit is None or first.job is None:
        return [*lines, f"  reproduce with: {again}"]
    job = outcome.jobs.index(first.job.hex())
    which = f" --job {job}" if job else ""
    lines.append(f"  reproduce with: {again} --story {first.unit}{which}")
    told = _story_lines(plan, outcome.seed, first.unit, job)
    if len(told) > STORY_LINES:
        half = STORY_LINES // 2
        told = [*told[:half], f"  ... {len(told) - STORY_LINES} lines ...", *told[-half:]]
    return lines + told


def _story_lines(plan: Scenario, seed: int, unit: int, job: int) -> list[str]:
    from p2pfleet.sim.run import simulate
    from p2pfleet.sim.story import Story

    if job >= len(plan.jobs) or unit >= plan.jobs[job].units:
        raise click.UsageError(f"{plan.name} has no unit {unit} in job {job}.")
    story = Story(unit, job)
    simulate(plan, seed, story)
    return [f"  events of unit {unit} of job {job}, seed {seed}:", *story.lines]


def _write(path: Path, hashes: list[str]) -> None:
    try:
        path.write_bytes("".join(f"{line}\n" for line in hashes).encode())
    except OSError as error:
        raise P2pfleetError(
            f"{path} cannot be written: {error.strerror}.", "Choose another file for --traces."
        ) from error
