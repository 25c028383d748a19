"""``testnet run``: run a scenario on real processes and check its expected conditions."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2pfleet.cli.dev.local_publication import Published, publish_here
from p2pfleet.cli.dev.testnet_publication import enlarge_model, publish_there
from p2pfleet.cli.jobs.waiting import outcome
from p2pfleet.cli.options import FOLDER, with_output
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.config.network_file import load_network
from p2pfleet.core.effects import RecordRow, SaveRecords
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.ids import parse_peer
from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.rules.reputation import score
from p2pfleet.local.cluster import HERE, PEERS_WANTED, LocalNetwork
from p2pfleet.local.temporary import temporary_network
from p2pfleet.node.data_dir import join_network, make_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.system import require_linux
from p2pfleet.testnet.scenarios.condition import Condition
from p2pfleet.testnet.scenarios.departures import KINDS, Report
from p2pfleet.testnet.scenarios.fault_schedule import FaultSchedule
from p2pfleet.testnet.scenarios.groups import PUBLISHER
from p2pfleet.testnet.scenarios.hosts import ScenarioHosts, scenario_hosts
from p2pfleet.testnet.scenarios.ledger_checks import judge_books, judge_cars
from p2pfleet.testnet.scenarios.scenario import (
    NetworkScenario,
    find_scenario,
    load_network_scenario,
)

if TYPE_CHECKING:
    from p2pfleet.evidence.verify import Verification


@click.command(epilog=exit_codes(ExitCode.NO_PEERS))
@click.argument("scenario")
@click.option(
    "--dir", "directory", metavar="DIR", type=FOLDER,
    help="Keep the network, logs and results in this folder (default: a temporary folder).",
)  # fmt: skip
@click.option("--keep", is_flag=True, help="Keep the temporary folder.")
@with_output
def run(output: Output, scenario: str, directory: Path | None, keep: bool) -> int:
    """Run SCENARIO on real processes: start them, publish the job, and check the outcome.

    SCENARIO is a file, or the name of a real-process scenario in testnet/scenarios ('p2pfleet sim'
    runs the others). Scenarios with network = "namespaces" need root. Every settled result is
    compared with onnxruntime's, and every certificate is recomputed. Exits with 1 if a condition
    fails. All processes and namespaces are removed at the end, also after an error.
    """
    require_linux("A scenario of real processes", "Run one in the simulator: p2pfleet sim all")
    plan = load_network_scenario(find_scenario(scenario))
    begin = time.monotonic()
    interruptions = Interruptions()
    with (
        interruptions.raised(),
        _folder(output, interruptions, directory, keep) as folder,
        scenario_hosts(plan) as hosts,
    ):
        network = LocalNetwork(folder / "network", output.note)
        results = _fresh(folder)
        try:
            cars = f"{plan.cars} of them cars and " if plan.cars else ""
            output.note(
                f"{plan.name}: starting {plan.nodes} nodes, {cars}{plan.liars} of them lying"
            )
            network.up(
                plan.nodes,
                plan.liars,
                interruptions,
                slots=plan.slots,
                slow_s=plan.slow_s,
                while_we_live=True,
                seats=hosts.seats if hosts is not None else (),
                peers=hosts.peers if hosts is not None else PEERS_WANTED,
                cars=plan.cars,
                day=bool(plan.cars),
                entry_only=plan.entry_only,
                # A day passes in real time, so on a busy machine idle priority would starve it.
                foreground=bool(plan.cars),
            )
            started_s = time.monotonic() - begin
            if plan.staged:
                published, seen, sent, stage = _perform(
                    output, plan, network, hosts, interruptions, results
                )
                apart, trips = stage.apart, stage.trips
            else:
                published = _publish(output, plan, network, folder / "publisher", results)
                seen, sent, apart, trips = [], [], [], []
        finally:
            network.down(interruptions)
        seen += judge_books(plan, network, str(published.job["id"]), apart)
        departures = None
        if plan.cars:
            departures, of_cars = judge_cars(plan, network, published.job, trips)
            seen += of_cars
        document, lines = _judge(plan, network, results, published, seen)
        document["departures"] = msgspec.to_builtins(departures)
        lines += [] if departures is None else departure_lines(departures)
        document["sent_bytes"] = sent
    document["started_s"] = round(started_s, 1)
    document["seconds"] = round(time.monotonic() - begin, 1)
    document["directory"] = str(folder) if keep or directory is not None else None
    lines.append(
        f"{document['seconds']} s in total, including {document['started_s']} s of start-up; "
        "all processes have stopped"
    )
    output.result(document, lines)
    return ExitCode.OK if document["held"] else ExitCode.FAILED


@contextmanager
def _folder(
    output: Output, interruptions: Interruptions, directory: Path | None, keep: bool
) -> Iterator[Path]:
    if directory is None:
        with temporary_network("testnet", interruptions, output.note, keep) as (folder, _):
            yield folder
        return
    folder = directory.expanduser().absolute()
    make_folder(folder)
    yield folder


def _fresh(folder: Path) -> Path:
    """A results folder that nothing lies in yet: one proves one job."""
    number = 0
    while (found := folder / f"results-{number}").exists():
        number += 1
    return found


def _publish(
    output: Output, plan: NetworkScenario, network: LocalNetwork, data_dir: Path, results: Path
) -> Published:
    _set_up_publisher(plan, network, data_dir)
    return publish_here(
        output,
        network,
        data_dir,
        results,
        plan.request(),
        until=lambda: time.monotonic() + plan.expect.within_s,
        advice="Run the scenario with --keep to keep its logs.",
    )


def _perform(
    output: Output,
    plan: NetworkScenario,
    network: LocalNetwork,
    hosts: ScenarioHosts | None,
    interruptions: Interruptions,
    results: Path,
) -> tuple[Published, list[Condition], list[int], FaultSchedule]:
    """Publish from a process of its own, and let the scenario's events happen.

    What came of it, what was seen of it, the bytes that each host sent, the publisher last, and
    the schedule with its observations.
    """
    data_dir = network.folder(len(network.nodes))
    _set_up_publisher(plan, network, data_dir)
    seat = hosts.publisher_seat if hosts is not None else HERE
    publisher = network.add_publisher(interruptions, seat)
    stage = FaultSchedule(plan, network, publisher, hosts, interruptions, output.note)
    request = plan.request()
    model = Path(request.model)
    if plan.model_mb:
        model = data_dir / "model.onnx"
        enlarge_model(Path(request.model), model, plan.model_mb * 10**6, plan.seed)
        request = request.changed(model=str(model))
    before: list[int] = []

    def note_bytes() -> None:
        if hosts is not None:
            before[:] = hosts.sent_bytes()

    published = publish_there(output, network, publisher, stage, request, results, plan, note_bytes)
    seen = stage.close()
    sent: list[int] = []
    if hosts is not None:
        sent = [now - then for now, then in zip(hosts.sent_bytes(), before, strict=True)]
        seen.append(_sent(plan, sent, model.stat().st_size))
    return published, seen, sent, stage


def _sent(plan: NetworkScenario, sent: list[int], model_bytes: int) -> Condition:
    """What each host sent while the job ran, against the size of the model."""
    most = plan.expect.sent_max
    largest = max(range(len(sent)), key=sent.__getitem__)
    who = PUBLISHER if largest == len(sent) - 1 else f"node {largest}"
    text = f"{who} sent most, {sent[largest] / 1e6:.2f} MB, {sent[largest] / model_bytes:.2f} times"
    return Condition(
        f"no host sent more than {most:g} times the model's size"
        if most
        else "what hosts sent is known",
        not most or sent[largest] <= most * model_bytes,
        f"{text} the model's {model_bytes / 1e6:.2f} MB; all of them {sum(sent) / 1e6:.2f} MB",
    )


def _set_up_publisher(plan: NetworkScenario, network: LocalNetwork, data_dir: Path) -> None:
    """Put the publisher on the network, and give it its history with every node."""
    from p2pfleet.adapters.store import SqliteStore, lock_data_dir

    join_network(data_dir, load_network(network.network_file))
    if not plan.history:
        return
    record = Record(agreed=plan.history, milli=plan.history * MILLI, own=plan.history)
    rows = tuple(
        RecordRow(plan.job.model_class, parse_peer(node.peer), record) for node in network.nodes
    )
    with lock_data_dir(data_dir), closing(SqliteStore.open(data_dir / "node.sqlite")) as store:
        store.apply([SaveRecords(rows)])


# ---- what came of it -------------------------------------------------------------------------


def _judge(
    plan: NetworkScenario,
    network: LocalNetwork,
    results: Path,
    published: Published,
    seen: list[Condition],
) -> tuple[dict[str, Any], list[str]]:
    """What the run showed: as a document, and for people."""
    from p2pfleet.evidence.verify import verify_results

    verification = verify_results(results)
    wrong = _wrong_settled(plan, results)
    nodes = _nodes(plan, network, published)
    conditions = _conditions(plan, published, verification, wrong, nodes) + seen
    job = published.job
    document = {
        "held": all(condition.held for condition in conditions),
        "scenario": plan.name,
        "job": job["id"],
        "state": job["state"],
        "units": job["units"],
        "settled": job["settled"],
        "certified": job["certified"],
        "failed": job["failed"],
        "votes": job["votes"],
        "job_seconds": job["seconds"],
        "wrong_settled": wrong,
        "problems": list(verification.problems),
        "conditions": msgspec.to_builtins(conditions),
        "nodes": nodes,
    }
    rows = [
        (
            node["node"], node["peer"][-8:], "liar" if node["liar"] else "honest",
            node["agreed"], node["contradicted"], float(node["score"]), node["checks"],
        )
        for node in nodes
    ]  # fmt: skip
    headings = ("node", "peer", "role", "agreed", "contradicted", "score", "checks")
    return document, [
        "",
        f"{plan.name}: {plan.about}" if plan.about else plan.name,
        *outcome(job),
        f"{job['votes']} votes, {job['votes'] / job['units']:.2f} per unit; "
        f"{verification.audited} certificates rest on the publisher's own execution",
        "",
        *table(headings, rows),
        "",
        *(f"{'holds' if one.held else 'FAILS'}  {one.what}: {one.seen}" for one in conditions),
        "",
    ]


def departure_lines(report: Report) -> list[str]:
    """Say how much work the departures wasted, and what became of the rest."""
    total, wasted = report.total, report.wasted
    rows = [(KINDS[kind], one.executions, round(one.seconds)) for kind, one in report.work.items()]
    return [
        *table(("the cars' executions", "count", "wall seconds"), rows),
        "",
        f"{report.count} departures wasted {wasted.executions} of {total.executions} executions "
        f"({report.wasted_share_of_executions:.1%}), and {wasted.seconds:.0f} of the "
        f"{total.seconds:.0f} s for which the cars' sandboxes had units "
        f"({report.wasted_share_of_seconds:.1%})",
        "",
    ]


def _wrong_settled(plan: NetworkScenario, results: Path) -> list[int]:
    """The settled units whose answer is not onnxruntime's."""
    from p2pfleet.evidence.reader import read_manifest
    from p2pfleet.testnet.scenarios.reference_model import right_answers, wrong_units

    comparison = read_manifest(results).manifest.comparison
    inputs = tuple(Path(path) for path in plan.job.inputs)
    return wrong_units(  # only settled units have a file
        results, right_answers(Path(plan.job.model), inputs, plan.job.split), comparison
    )


def _nodes(
    plan: NetworkScenario, network: LocalNetwork, published: Published
) -> list[dict[str, Any]]:
    found = []
    for node in (one for one in network.nodes if one.computes):
        record = published.record(node.peer, score(Record()))
        found.append(
            {
                "node": node.number,
                "peer": node.peer,
                "liar": node.liar,
                "agreed": record["agreed"],
                "contradicted": record["contradicted"],
                "score": record["score"],
                "checks": record["checks"].get(plan.job.model_class, 0),
            }
        )
    return found


def _conditions(
    plan: NetworkScenario,
    published: Published,
    verification: Verification,
    wrong: list[int],
    nodes: list[dict[str, Any]],
) -> list[Condition]:
    job, expect = published.job, plan.expect
    units = job["units"]
    most = expect.wrong_settled_max
    conditions = [
        Condition(
            "no wrong answer settled" if not most else f"at most {most} wrong answers settled",
            len(wrong) <= most,
            f"{len(wrong)} of {job['settled']} are not onnxruntime's"
            + (f" (units {', '.join(map(str, wrong[:5]))})" if wrong else ""),
        ),
        Condition(
            "every certificate and output holds",
            not verification.problems
            and verification.job == job["id"]
            and verification.settled == job["settled"],
            f"{verification.certified} recomputed, by {verification.voters} voters"
            + "".join(f"; {problem}" for problem in verification.problems[:3]),
        ),
        Condition(
            f"over within {expect.within_s:g} s",
            not published.late and job["seconds"] <= expect.within_s,
            "it was not over" if published.late else f"{job['seconds']:.1f} s",
        ),
    ]
    if expect.all_settled:
        conditions.append(
            Condition("every unit settled", job["settled"] == units, f"{job['settled']} of {units}")
        )
    honest = [node for node in nodes if not node["liar"]]
    if expect.everyone:
        idle = [str(node["node"]) for node in honest if not node["agreed"]]
        least = min(int(node["agreed"]) for node in honest)
        conditions.append(
            Condition(
                "every honest node took part",
                not idle,
                f"node {', '.join(idle)} did not" if idle else f"{least} answers of each or more",
            )
        )
    if expect.liars_below and plan.liars:
        best = max(float(node["score"]) for node in nodes if node["liar"])
        worst = min(float(node["score"]) for node in honest)
        conditions.append(
            Condition(
                "the liars end below every honest node",
                best < worst,
                f"best liar {best:.3f}, worst honest node {worst:.3f}",
            )
        )
    return conditions
