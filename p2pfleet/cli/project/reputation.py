"""The ``reputation`` command: show a publisher's records of its volunteers."""

from collections.abc import Iterable, Iterator, Sequence

import click

from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.node.control import NEEDS_NODE, check_peer, client_of
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, table
from p2pfleet.core.errors import Advice, suggest, usage_error
from p2pfleet.core.model.record import TASK_PREFIX
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.peers import REPUTATION, EventView, RecordView
from p2pfleet.publishing.records.job_note import SUBMITTED

PEER_PREFIX = "12D3KooW"
END_MIN = 6
"""The dashboard prints so many of an id's last characters, and the commands print eight."""
_SCORE = "score: the expected share of right results; it starts at 0.5"
_STATUSES = {
    "own machine": "your GPU or worker; in a task, its vote alone certifies a result",
    "trusted": "in a task with --quorum trusted, its vote alone certifies a result",
    "newcomer": "this node has not checked enough of its results for --quorum trusted",
    "on probation": "it was caught with a wrong result, so its vote never suffices alone",
    "ignored": "its votes do not count",
}
_NO_RECORD = (
    "no peer has a record yet: a publisher rates volunteers by their results in its own jobs"
)


@click.command(epilog=NEEDS_NODE)
@click.argument("peer", required=False)
@located
def reputation(output: Output, place: DataDir, peer: str | None) -> None:
    """Show each peer's reputation from this node's own jobs, or the history of PEER.

    'agreed' counts results that enough volunteers agreed on or that this node confirmed itself;
    'contradicted' counts those that this node proved wrong. In a task, the signature of a trusted
    peer suffices; a newcomer, or a caught peer on probation, needs a second one.

    The list says what last changed each reputation. PEER is a peer id, its last six or more
    characters, or a peer's name; its history has every event with the job and unit that 'unit show'
    takes. Once you have published a job, this needs no running node.
    """
    is_short = peer is not None and not peer.startswith(PEER_PREFIX)
    if peer is not None and not is_short:
        check_peer(peer)

    async def body(link: Link) -> list[RecordView]:
        found = await REPUTATION.call(link, peer=None if is_short else peer)
        return await REPUTATION.call(link, peer=_meant(peer or "", found)) if is_short else found

    client = client_of(place)
    if (place.folder / SUBMITTED).is_dir():
        found = with_job_node(output, place, body)
    else:
        found = REPUTATION.call_sync(client, peer=None if is_short else peer)
        if is_short:
            found = REPUTATION.call_sync(client, peer=_meant(peer or "", found))
    if not found:
        output.result(found, [_NO_RECORD])
        return
    details = _change_lines(found) if peer is None else story_lines(found[0])
    output.result(found, [*_record_lines(found), "", *details])


def _meant(text: str, records: Sequence[RecordView]) -> str:
    """Return the one peer with this name or end of its id. Raises :class:`P2pfleetError`."""
    end = text.lstrip("….")
    # A peer chooses its name, so a name never takes precedence over another's id.
    found = [one["peer"] for one in records if len(end) >= END_MIN and one["peer"].endswith(end)]
    found = found or [one["peer"] for one in records if text and one.get("name") == text]
    if len(found) == 1:
        return found[0]
    raise usage_error(
        f"{text[:80]!r} names {len(found) or 'none'} of the peers that this node has rated.",
        suggest(
            f"Give a peer id from '{{}}', or its last {END_MIN} or more characters.", "reputation"
        ),
    )


def _record_lines(records: Sequence[RecordView]) -> Iterator[str]:
    """Format the records, and explain the statuses that occur."""
    rows = [
        (one["peer"], one["agreed"], one["contradicted"], one["score"], one.get("status", ""))
        for one in records
    ]
    yield from table(("peer", "agreed", "contradicted", "score", "status"), rows)
    yield _SCORE
    statuses = {one.get("status") for one in records}
    yield from (f"{name}: {text}" for name, text in _STATUSES.items() if name in statuses)


def _change_lines(records: Sequence[RecordView]) -> Iterator[str | Advice]:
    """Format each peer's last change, after its last catch if that is an earlier one."""
    rows: list[tuple[object, ...]] = []
    shown: list[tuple[str, EventView]] = []
    for record in records:
        changes, peer = record.get("changes", []), record["peer"][-8:]
        catch = [one for one in changes if one.get("effect") == "lowered"][-1:]
        who = f"{peer} {record.get('name', '')}".strip()
        for event in catch + [one for one in changes[-1:] if one not in catch]:
            rows.append(
                (who, event["job"][:12], event["unit"], event.get("effect"), event["meaning"])
            )
            shown.append((peer, event))
        if record["fault"]:
            rows.append((who, None, None, "lowered", f"proven fault: {record['fault']}"))
    if rows:
        yield "what last changed each score, and the last catch of a caught peer:"
        yield from table(("peer", "job", "unit", "score", "why"), rows)
    if shown:
        example = _most_telling(event for _, event in shown)
        peer = next(peer for peer, event in shown if event is example)
        yield suggest("a peer's history: {}", f"reputation {peer}")
        yield _unit_advice(example)


def story_lines(record: RecordView) -> Iterator[str | Advice]:
    """Format a peer's passed checks, any proven fault, and the events behind its reputation."""
    of_tasks = {n for name, n in record["checks"].items() if name.startswith(TASK_PREFIX)}
    for name, checks in record["checks"].items():
        if name != "any" or checks not in of_tasks:
            yield f"checks passed in model class {name!r}: {checks} (the weight of its vote)"
    if record["fault"]:
        yield f"proven fault: {record['fault']}; its results no longer count"
    if not (events := record["events"]):
        yield "no events yet"
        return
    rows = [
        (one["job"][:12], one["unit"], one["event"], one.get("effect"), one["meaning"])
        for one in events
    ]
    yield from ("", *table(("job", "unit", "event", "score", "why"), rows))
    yield _unit_advice(_most_telling(events))


def _most_telling(events: Iterable[EventView]) -> EventView:
    """Return the last catch, or else the last event."""
    return sorted(events, key=lambda one: one.get("effect") == "lowered")[-1]


def _unit_advice(event: EventView) -> Advice:
    return suggest("a unit's votes: {}", f"unit show {event['job'][:12]} {event['unit']}")
