"""``work``: for whom this node works, and for whom not."""

from __future__ import annotations

from typing import Any

import click

from p2pfleet.cli.node.control import check_peer, client_of
from p2pfleet.cli.options import common, located
from p2pfleet.cli.output import Output, duration, exit_codes, table
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.choice import SHARE_MAX
from p2pfleet.core.model.labels import SUBJECTS
from p2pfleet.node.data_dir import DataDir

_TALKS = exit_codes(ExitCode.NO_NODE)


def _peer(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    if text is not None:
        check_peer(text)
    return text


_peer_argument = click.argument("peer", metavar="PEER", callback=_peer)


@click.group(invoke_without_command=True, epilog=_TALKS)
@located
@common
@click.pass_context
def work(context: click.Context, place: DataDir) -> None:
    """Show for whom the running node works, on what, and why not for others; or change it.

    Whatever you change holds at once and over a restart, and goes before node.toml. Units of a job
    that is not wanted any more are given back, which costs the node no reputation. What a job is
    for is its publisher's word.
    """
    if context.invoked_subcommand is None:
        _show(context.obj, client_of(place).call("work"))
    elif place != DataDir(None, None):
        raise click.UsageError("--data-dir and --network belong behind the last word.")


@work.command(epilog=_TALKS)
@_peer_argument
@located
@common
@click.pass_obj
def allow(output: Output, place: DataDir, peer: str) -> None:
    """Work for PEER, whatever its jobs are about."""
    _change(output, place, peer=peer, allowed=True)


@work.command(epilog=_TALKS)
@_peer_argument
@located
@common
@click.pass_obj
def deny(output: Output, place: DataDir, peer: str) -> None:
    """Do no work for PEER any more."""
    _change(output, place, peer=peer, allowed=False)


@work.command(epilog=_TALKS)
@_peer_argument
@click.argument("weight", type=click.IntRange(1, SHARE_MAX))
@located
@common
@click.pass_obj
def share(output: Output, place: DataDir, peer: str, weight: int) -> None:
    """Give PEER as much time as WEIGHT others get who have 1, while all have work."""
    _change(output, place, peer=peer, share=weight)


@work.command(epilog=_TALKS)
@click.argument("answer", type=click.Choice(["yes", "no"]))
@located
@common
@click.pass_obj
def strangers(output: Output, place: DataDir, answer: str) -> None:
    """Say whether to work for publishers whom you did not allow by name."""
    _change(output, place, strangers=answer == "yes")


@work.command(epilog=_TALKS)
@click.option(
    "--only", metavar="WORD", multiple=True, type=click.Choice(SUBJECTS),
    help="Work on this subject, and on no other that is not named as well.",
)  # fmt: skip
@click.option(
    "--not", "not_", metavar="WORD", multiple=True, type=click.Choice(SUBJECTS),
    help="Do no work on this subject.",
)  # fmt: skip
@located
@common
@click.pass_obj
def subjects(output: Output, place: DataDir, only: tuple[str, ...], not_: tuple[str, ...]) -> None:
    """Choose subjects; without an option, all of them.

    Publishers whom you allowed by name are not asked for theirs.
    """
    if set(only) & set(not_):
        raise click.UsageError("a subject is either wanted or not.")
    _change(output, place, subjects=only, not_subjects=not_)


@work.command(epilog=_TALKS)
@click.argument("peer", metavar="[PEER]", required=False, callback=_peer)
@located
@common
@click.pass_obj
def reset(output: Output, place: DataDir, peer: str | None) -> None:
    """Take back what you said of PEER, or all that you said: node.toml holds again."""
    _change(output, place, peer=peer, reset=True)


def _change(output: Output, place: DataDir, **wish: Any) -> None:
    _show(output, client_of(place).call("choose", **wish))


def _show(output: Output, found: dict[str, Any]) -> None:
    lines = [_everybody(found), ""]
    publishers = [
        (
            one["peer"], {True: "yes", False: "no", None: "as a stranger"}[one["allowed"]],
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
    columns = ("job", "name", "subject", "purpose", "licence", "publisher", "units claimed here")
    lines += table(columns, jobs) if jobs else ["there is no job of others on the network"]
    output.result(found, lines)


def _everybody(found: dict[str, Any]) -> str:
    if not found["strangers"]:
        return "this node works only for publishers whom you allowed"
    text = f"on {', '.join(found['subjects'])}" if found["subjects"] else "on everything"
    if found["not_subjects"]:
        text += f" but {', '.join(found['not_subjects'])}"
    return f"this node works for everybody whom you did not deny, {text}"
