"""The ``reputation`` command: show a publisher's records of its volunteers."""

from __future__ import annotations

import click

from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.node.control import NEEDS_NODE, check_peer, client_of
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, table
from p2pfleet.core.model.record import TASK_PREFIX
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.peers import REPUTATION, RecordView


@click.command(epilog=NEEDS_NODE)
@click.argument("peer", required=False)
@located
def reputation(output: Output, place: DataDir, peer: str | None) -> None:
    """Show each peer's reputation from this node's own jobs, or the history of PEER.

    'agreed' counts results that enough volunteers agreed on or that this node confirmed itself;
    'contradicted' counts those that this node proved wrong. In a task, the signature of a trusted
    peer suffices; a newcomer, or a caught peer on probation, needs a second one. With PEER, every
    event that changed its reputation is listed with its unit. Once you have published a job, this
    needs no running node.
    """
    from p2pfleet.jobs.job_note import SUBMITTED

    if peer is not None:
        check_peer(peer)
    client = client_of(place)
    if (place.folder / SUBMITTED).is_dir() and not client.alive():
        found = with_job_node(output, place, lambda link: REPUTATION.call(link, peer=peer))
    else:
        found = REPUTATION.call_sync(client, peer=peer)
    rows = [
        (one["peer"], one["agreed"], one["contradicted"], one["score"], one.get("status", ""))
        for one in found
    ]
    headings = ("peer", "agreed", "contradicted", "score", "status")
    lines = table(headings, rows) if rows else ["no peer has a record yet"]
    if peer is not None:
        lines += story_lines(found[0])
    output.result(found, lines)


def story_lines(record: RecordView) -> list[str]:
    """Format a peer's passed checks, any proven fault, and the events behind its reputation."""
    of_tasks = {n for name, n in record["checks"].items() if name.startswith(TASK_PREFIX)}
    lines = [
        f"checks passed in model class {name!r}: {checks}"
        for name, checks in record["checks"].items()
        if name != "any" or checks not in of_tasks
    ]
    if record["fault"]:
        lines.append(f"proven fault: {record['fault']}; its results no longer count")
    if not record["events"]:
        return [*lines, "no events yet"]
    rows = [
        (event["job"][:12], event["unit"], event["event"], event["meaning"])
        for event in record["events"]
    ]
    return [*lines, "", *table(("job", "unit", "event", "meaning"), rows)]
