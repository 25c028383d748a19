"""The ``work`` commands: choose which publishers and subjects this node works for."""

from typing import Any

import click

from p2pfleet.cli.node.abilities import ability_lines
from p2pfleet.cli.node.control import NEEDS_NODE, check_peer, client_of
from p2pfleet.cli.node.work.gpu import beside, gpu
from p2pfleet.cli.node.work.trust import trust, untrust
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, table
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.choice import SHARE_MAX
from p2pfleet.core.model.labels import SUBJECTS
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.description.document import PROJECT_FILE
from p2pfleet.ports.replies.node import CHOOSE, WORK, WorkView


def _peer(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    if text is not None:
        check_peer(text)
    return text


_peer_argument = click.argument("peer", metavar="PEER", callback=_peer)


@click.group(commands=[trust, untrust, gpu, beside], invoke_without_command=True, epilog=NEEDS_NODE)
@located
def work(output: Output, place: DataDir) -> None:
    """Show or change which publishers and subjects the running node works for.

    Changes apply immediately, survive a restart and override node.toml. Units of excluded jobs are
    handed back at no cost to reputation. A job's subject and purpose are stated by its publisher
    and are not verified.
    """
    if click.get_current_context().invoked_subcommand is None:
        _show(output, WORK.call_sync(client_of(place)))
    elif place != DataDir(None, None):
        raise click.UsageError("put --data-dir and --network after the subcommand.")


@work.command(epilog=NEEDS_NODE)
@_peer_argument
@located
def allow(output: Output, place: DataDir, peer: str) -> None:
    """Accept jobs from PEER, whatever their subject."""
    _change(output, place, peer=peer, allowed=True)


@work.command(epilog=NEEDS_NODE)
@_peer_argument
@located
def deny(output: Output, place: DataDir, peer: str) -> None:
    """Refuse all jobs from PEER."""
    _change(output, place, peer=peer, allowed=False)


@work.command(epilog=NEEDS_NODE)
@_peer_argument
@click.argument("weight", type=click.IntRange(1, SHARE_MAX))
@located
def share(output: Output, place: DataDir, peer: str, weight: int) -> None:
    """Set PEER's share of compute time to WEIGHT (default: 1).

    Shares apply while several publishers have work waiting.
    """
    _change(output, place, peer=peer, share=weight)


@work.command(epilog=NEEDS_NODE)
@click.argument("answer", type=click.Choice(["yes", "no"]))
@located
def strangers(output: Output, place: DataDir, answer: str) -> None:
    """Choose whether to work for publishers that are not on the allow list."""
    _change(output, place, strangers=answer == "yes")


@work.command(epilog=NEEDS_NODE)
@click.option(
    "--only", metavar="WORD", multiple=True, type=click.Choice(SUBJECTS),
    help="Work only on this subject; may be repeated.",
)  # fmt: skip
@click.option(
    "--not", "not_", metavar="WORD", multiple=True, type=click.Choice(SUBJECTS),
    help="Exclude this subject; may be repeated.",
)  # fmt: skip
@located
def subjects(output: Output, place: DataDir, only: tuple[str, ...], not_: tuple[str, ...]) -> None:
    """Choose the subjects to work on; with no options, accept all subjects.

    The subject filter does not apply to publishers on the allow list.
    """
    if set(only) & set(not_):
        raise click.UsageError("a subject cannot be in both --only and --not.")
    _change(output, place, subjects=only, not_subjects=not_)


@work.command(epilog=NEEDS_NODE)
@click.argument("peer", metavar="[PEER]", required=False, callback=_peer)
@located
def reset(output: Output, place: DataDir, peer: str | None) -> None:
    """Undo your changes for PEER, or all changes, and return to the settings in node.toml.

    That also ends what 'work trust' gave.
    """
    _change(output, place, peer=peer, reset=True)


def _change(output: Output, place: DataDir, **change: Any) -> None:
    _show(output, CHOOSE.call_sync(client_of(place), **change))


def _show(output: Output, found: WorkView) -> None:
    in_project = output.place is not None and (output.place.folder / PROJECT_FILE).exists()
    lines = [_everybody(found, in_project), ""]
    if (able := found.get("abilities")) and output.place is not None:
        lines += [*ability_lines(able, output.place.folder), ""]
    publishers = [
        (
            one["peer"], {True: "yes", False: "no", None: "by default"}[one["allowed"]],
            one["share"], one["jobs"], duration(one["core_s"]),
        )
        for one in found["publishers"]
    ]  # fmt: skip
    if publishers:
        headings = ("publisher", "allowed", "share", "open jobs", "core time")
        lines += [*table(headings, publishers), ""]
    jobs = [
        (
            job["id"][:12], job["name"], job["subject"], job["purpose"], job["licence"],
            job["publisher"][-8:], job["claimed"] if job["works"] else f"no: {job['reason']}",
        )
        for job in found["jobs"]
    ]  # fmt: skip
    columns = ("job", "name", "subject", "purpose", "licence", "publisher", "units taken on")
    skipped = [(job["id"][:12], job["name"], job["reason"]) for job in found.get("skipped", ())]
    if jobs or not skipped:
        lines += table(columns, jobs) if jobs else ["no jobs from other publishers"]
    if skipped:
        lines += [*([""] if jobs else []), *table(("skipped job", "name", "why"), skipped)]
    output.result(found, lines)


def _everybody(found: WorkView, in_project: bool) -> str:
    if not found["strangers"]:
        return "this node works only for publishers on the allow list"
    text = f"on {', '.join(found['subjects'])}" if found["subjects"] else "on all subjects"
    if found["not_subjects"]:
        text += f" except {', '.join(found['not_subjects'])}"
    whom = "the project's and allowed publishers" if in_project else "every publisher"
    return f"this node works for {whom} not on the deny list, {text}"
