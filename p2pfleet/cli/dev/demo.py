"""``demo``: run a job end to end on a local network of real processes, despite mishaps."""

import itertools
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.dev.local_publication import Published, publish_here
from p2pfleet.cli.jobs.waiting import outcome, succeeded
from p2pfleet.cli.options import with_output
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.cli.ui import open_browser
from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.page import PageConfig
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.record import Record
from p2pfleet.core.rules.reputation import score
from p2pfleet.local.cluster import ENTRY_POINTS, MAX_NODES, LocalNetwork
from p2pfleet.local.temporary import temporary_network
from p2pfleet.node.data_dir import DataDir, join_network
from p2pfleet.node.own_publishers import remember_publisher
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.replies.jobs import JOBS, JobView
from p2pfleet.ports.replies.public import PUBLIC
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.resources import resource_path
from p2pfleet.testnet.demo.story import LEAVING_UNIT_S, QUORUM, UNIT_S, Story, cast_of

DIGITS = resource_path("testnet", "jobs", "digits")
UNIT_IMAGES = 50
ROUND_S = 10.0
WATCHED_UNIT_S = 1.0
"""With --ui each unit takes this much longer, so that there is something to watch."""
ABOUT = """\
This is the public page of the **p2pfleet demo**. Its volunteers read 1,797 handwritten digits.

All of them run on this machine, and one may lie: a result counts only once independent volunteers
agree on it. To get such a page for your own research, run `p2pfleet project new`.
"""


@click.command(epilog=exit_codes(ExitCode.NO_PEERS))
@click.option(
    "--nodes", type=click.IntRange(3, MAX_NODES), default=5, show_default=True,
    help="Number of volunteers, including liars and cars.",
)  # fmt: skip
@click.option(
    "--liars", type=click.IntRange(0, MAX_NODES), default=1, show_default=True,
    help="Number of volunteers that vote for wrong outputs.",
)  # fmt: skip
@click.option(
    "--timeout", "timeout_s", type=click.IntRange(10, 86400), default=600, show_default=True,
    help="Give up after this many seconds.",
)  # fmt: skip
@click.option("--keep", is_flag=True, help="Keep the folder with logs and results.")
@click.option(
    "--ui", is_flag=True,
    help="Run slower, show the dashboard and the project page in the browser, and keep the network "
    "up until Ctrl-C.",
)  # fmt: skip
@click.option("--no-open", is_flag=True, help="With --ui: only print the pages' addresses.")
@with_output
def demo(
    output: Output, nodes: int, liars: int, timeout_s: int, keep: bool, ui: bool, no_open: bool
) -> int:
    """Watch cars and laptops read 1797 handwritten digits on a local network.

    Starts five nodes on 127.0.0.1 and publishes the job. The first node is killed, a car drives off
    and one volunteer lies. The demo verifies the results, and exits with 0 only if all are right.
    With fewer than four honest nodes no car leaves, and with fewer than three none is killed.
    """
    from p2pfleet.testnet.project import start_owner

    if nodes - liars < QUORUM:
        raise usage_error(
            f"{nodes} nodes with {liars} liars have fewer than {QUORUM} honest ones.",
            "Lower --liars or raise --nodes.",
        )
    begin = time.monotonic()
    interruptions = Interruptions()
    with (
        interruptions.raised(),
        temporary_network("demo", interruptions, output.note, keep) as (folder, network),
        ExitStack() as running,
    ):
        output.note(f"starting {nodes} volunteers, {liars} of them lying")
        cast = cast_of(nodes, liars)
        unit_s = WATCHED_UNIT_S if ui else UNIT_S
        slow_s = [unit_s + LEAVING_UNIT_S * (one == cast.leaving) for one in range(nodes)]
        page = running.enter_context(_project_page(network, nodes)) if ui else ""
        data_dir = network.folder(nodes) if ui else folder / "publisher"
        network.up(
            nodes,
            liars,
            interruptions,
            while_we_live=True,
            slow_s=slow_s,
            foreground=True,
            only_for=[DataDir(data_dir, None)],
            cars=cast.cars,
            names=cast.names,
            entry_points=ENTRY_POINTS,
        )
        story = Story(network, cast, output.early)
        if ui:
            start_owner(network, interruptions)
            output.note(f"project page: {page} (press Start there to join with your browser)")
            if not no_open:
                open_browser(page)
            with interruptions.held():  # a server that is half started cannot be stopped
                url = running.enter_context(_dashboard(output, network, no_open))
        else:
            join_network(data_dir, load_network(network.network_file))
        story.meet()
        published = _publish(output, network, data_dir, folder, begin + timeout_s, story)
        if not ui:
            network.down(interruptions)
        document, lines = _judge(network, folder / "results", published)
        if document["ok"]:
            story.end(document["images"])
        document["story"] = story.events
        if keep:
            remember_publisher(published.job["publisher"])
        document["seconds"] = seconds = round(time.monotonic() - begin, 1)
        document["directory"] = str(folder) if keep else None
        if ui:
            document |= {"url": url, "page": page}
            output.result(document, [*lines, f"{seconds} s in total"])
            sys.stdout.flush()
            with suppress(KeyboardInterrupt):
                output.note("serving the pages; press Ctrl-C to stop")
                _keep_tabs_busy(data_dir)
    if not ui:
        output.result(document, [*lines, f"{seconds} s in total; all processes have stopped"])
    return ExitCode.OK if document["ok"] else ExitCode.FAILED


def _keep_tabs_busy(data_dir: Path) -> None:
    """Publish the digits again whenever a tab waits for work. Runs until it is interrupted."""
    client = ControlClient(data_dir)
    for number in itertools.count(2):
        while not _has_idle_tab(client):
            time.sleep(1)  # a signal may reach another thread, which would not end a longer sleep
        with suppress(P2pfleetError):
            client.call("submit", **_request(f"digits, round {number}").params())
        time.sleep(ROUND_S)


def _has_idle_tab(client: ControlClient) -> bool:
    with suppress(P2pfleetError):  # the user may have stopped the node on the dashboard
        visitors = PUBLIC.call_sync(client, publishers=[])["visitors"]
        busy = any(job["state"] == "active" for job in JOBS.call_sync(client))
        return bool(visitors and visitors.online) and not busy
    return False


@contextmanager
def _project_page(network: LocalNetwork, nodes: int) -> Iterator[str]:
    """Make the network a project, and serve its page on the loopback device."""
    from p2pfleet.testnet.project import make_project
    from p2pfleet.ui.public.server import address_of, listener_for, serving

    page = PageConfig(listen="127.0.0.1")
    with listener_for(page) as listener:
        url = address_of(listener, page)
        folder = make_project(network, nodes, name="Handwritten digits", purpose=ABOUT, page=url)
        write_file(folder / NODE_FILE, "visitors = true\n")
        with serving(folder, listener, page):
            yield url


@contextmanager
def _dashboard(output: Output, network: LocalNetwork, no_open: bool) -> Iterator[str]:
    from p2pfleet.ui.fleet import Fleet
    from p2pfleet.ui.server import serving

    (fleet := Fleet(None, network)).ends_nodes = True
    with serving(fleet) as served:
        output.note(f"dashboard: {served.url}")
        if not no_open:
            open_browser(served.launch_url)
        yield served.url


def _request(name: str, quorum: int | None = None) -> SubmitRequest:
    model, images = str(DIGITS / "digits.onnx"), str(DIGITS / "digits.npz")
    return SubmitRequest(model, (images,), name).changed(split=f"0:{UNIT_IMAGES}", quorum=quorum)


def _publish(
    output: Output,
    network: LocalNetwork,
    data_dir: Path,
    folder: Path,
    deadline: float,
    story: Story,
) -> Published:
    """Publish the digits from ``data_dir``, and wait for the job."""
    published = publish_here(
        output,
        network,
        data_dir,
        folder / "results",
        _request("digits", QUORUM),
        until=lambda: deadline,
        advice="Run the demo with --keep to keep its logs.",
        watch=story.watch,
    )
    if published.late:
        raise P2pfleetError(
            "the demo did not finish in time.",
            "This machine may be too busy: try --timeout 1800, and --keep to see the logs.",
        )
    return published


def _judge(
    network: LocalNetwork, results: Path, published: Published
) -> tuple[dict[str, Any], list[str]]:
    """What the demo showed: as a document, and for people."""
    from p2pfleet.evidence.verify import verify_results
    from p2pfleet.testnet.demo.answers import compare

    job = published.job
    verification = verify_results(results)
    comparison = compare(results, DIGITS, UNIT_IMAGES)
    nodes: list[dict[str, Any]] = []
    for node in (one for one in network.nodes if not one.publisher):
        record = published.record(node.peer, score(Record()))
        nodes.append(
            {
                "peer": node.peer,
                "name": node.label,
                "kind": node.kind,
                "credit": record["agreed"],
                "contradicted": record["contradicted"],
                "score": record["score"],
                "liar": node.liar,
            }
        )
    outvoted = sum(node["contradicted"] for node in nodes if node["liar"])
    verified = (
        not verification.problems
        and verification.signed
        and verification.job == job["id"]
        and verification.settled == job["units"]
    )
    document = {
        "ok": succeeded(job) and verified and comparison.equal,
        "job": job["id"],
        "state": job["state"],
        "units": job["units"],
        "images": comparison.images,
        "certified": job["certified"] + job["settled"],
        "settled": job["settled"],
        "failed": job["failed"],
        "accuracy": comparison.accuracy,
        "equal_to_onnxruntime": comparison.equal,
        "verified": verified,
        "basis": verification.basis,
        "problems": list(verification.problems),
        "job_seconds": job["seconds"],
        "liars_outvoted": outvoted,
        "nodes": nodes,
    }
    return document, _summary(document, job, verification.voters)


def _summary(document: dict[str, Any], job: JobView, voters: int) -> list[str]:
    same = "identical, byte for byte" if document["equal_to_onnxruntime"] else "DIFFERENT"
    check = (
        f"all valid ({voters} voters), signed by the publisher"
        if document["verified"]
        else f"INVALID: {'; '.join(document['problems'][:3]) or 'some are missing'}"
    )
    liars = sum(node["liar"] for node in document["nodes"])
    if liars and document["liars_outvoted"]:
        lie = "caught by the publisher's own execution, and excluded from the job"
    else:
        lie = "no wrong vote was recorded" if liars else "none"
    lines = [
        "",
        f"units         {outcome(job)[0]}, in {job['seconds']:.1f} s",
        *(f"              {line}" for line in outcome(job)[1:]),
        f"images        {document['images']}, {document['accuracy']:.2%} match their labels",
        f"onnxruntime   {same}",
        f"certificates  {check}",
        f"liars         {lie}",
        "",
    ]
    rows = [
        (
            node["name"], node["credit"], node["contradicted"], float(node["score"]),
            "liar" if node["liar"] else "honest",
        )
        for node in document["nodes"]
    ]  # fmt: skip
    return [*lines, *table(("node", "agreed", "contradicted", "reputation", "role"), rows), ""]
