"""The ``credit`` command: show credit by publisher, and export or verify its receipts."""

from pathlib import Path

import click

from p2pfleet.cli.node.control import check_peer, client_of
from p2pfleet.cli.node.energy import print_csv
from p2pfleet.cli.options import FILE, located
from p2pfleet.cli.output import Output, exit_codes, flop, table
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.peers import CREDIT, CreditSum, CreditView, did_text

COLUMNS = ("publisher", "kind", "job", "units", "work", "credit", "receipts", "issued_ms")


@click.command(epilog=exit_codes(ExitCode.UNTRUSTED, ExitCode.NO_NODE, ExitCode.DAMAGED))
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV with one row per job.")
@click.option(
    "--publisher", "publishers", multiple=True, metavar="ID",
    help="Only receipts signed by this publisher; may be repeated.",
)  # fmt: skip
@click.option(
    "--export", "export", type=FILE, metavar="FILE",
    help="Write the signed receipts to a new FILE, one per line.",
)  # fmt: skip
@click.option(
    "--verify", "verify", type=FILE, metavar="FILE",
    help="Verify the receipts in FILE offline; no running node is needed.",
)  # fmt: skip
@located
def credit(
    output: Output,
    place: DataDir,
    as_csv: bool,
    publishers: tuple[str, ...],
    export: Path | None,
    verify: Path | None,
) -> int:
    """Show the credit this node has earned and owes, by publisher and job.

    Credit counts model operations, with a bonus for fast answers. Each publisher issues its own
    credit, so amounts from different publishers are never added up. With --verify, the exit code is
    0 only if every publisher is your own, named with --publisher, or trusted in node.toml.
    """
    modes = sum((as_csv, export is not None, verify is not None))
    if modes > 1 or (as_csv and output.as_json):
        raise usage_error(
            "--csv, --export and --verify exclude each other, as do --csv and --json.",
            "Use only one of them.",
        )
    named = [check_peer(each) for each in publishers]
    if verify is not None:
        return _verify(output, verify, named, place.data_dir)
    if export is not None:
        _export(output, place, export, publishers)
        return ExitCode.OK
    found = CREDIT.call_sync(client_of(place), publishers=list(publishers))
    if as_csv:
        rows = (
            {"publisher": one["publisher"], "kind": "owed" if one["own"] else "earned", **job}
            for one in found["publishers"]
            for job in one["jobs"]
        )
        print_csv(COLUMNS, rows)
    else:
        output.result(found, _lines(found))
    return ExitCode.OK


def _lines(found: CreditView) -> list[str]:
    if not found["publishers"]:
        return ["no receipts yet: a publisher signs them during its job and when the job ends"]
    lines: list[str] = []
    for publisher in found["publishers"]:
        said = "owed to the volunteers of" if publisher["own"] else "earned from"
        lines += ["", f"{said} {publisher['publisher']}:"]
        jobs = publisher["jobs"]
        rows = [(job["job"][:12], job["name"], did_text([job]), *_figures(job)) for job in jobs]
        rows.append(("all", "", did_text(jobs), *_figures(publisher)))
        lines += table(("job", "name", "accepted", "units", "work", "credit", "receipts"), rows)
    lines += ["", "Work is the models' operations (FLOP); credit adds a bonus for fast answers."]
    if any(one["own"] for one in found["publishers"]):
        lines.append("What you owe counts a result once for each volunteer that computed it.")
    if len(found["publishers"]) > 1:
        lines.append("Credit from different publishers is not added up.")
    return lines[1:]


def _figures(row: CreditSum) -> tuple[object, ...]:
    return row["units"], flop(row["work"]), flop(row["credit"]), row["receipts"]


def _export(output: Output, place: DataDir, file: Path, publishers: tuple[str, ...]) -> None:
    file = file.expanduser().absolute()
    if file.exists():
        raise usage_error(f"{file} already exists.", "Choose another name, or remove it.")
    client = client_of(place)
    found = CREDIT.call_sync(client, publishers=list(publishers), export=str(file))
    count = found["exported"]
    output.result(
        {"file": str(file), "receipts": count},
        [f"{count} receipt{'' if count == 1 else 's'} written to {file}"],
    )


def _verify(output: Output, file: Path, named: list[PeerId], data_dir: Path | None) -> int:
    from p2pfleet.cli.jobs.verify import own_peers, trusted_peers
    from p2pfleet.evidence.receipts import check_receipts, checked_view

    checked = check_receipts(file)
    problems = list(checked.problems)
    if named:
        problems += [
            f"{peer_text(each)} signed some receipts but is not named by --publisher"
            for each in checked.sums
            if each not in named
        ]
        known = True
    else:
        trusted = {*own_peers(data_dir), *trusted_peers(data_dir)}
        known = all(each in trusted for each in checked.sums)
    code = ExitCode.OK if known else ExitCode.UNTRUSTED
    if problems:
        code = ExitCode.FAILED
    view = checked_view(checked)
    document = {"verified": code is ExitCode.OK, "consistent": not problems, **view}
    document["problems"] = problems
    lines = [
        f"{each['publisher']}: {flop(each['credit'])} of credit for {each['units']} units in "
        f"{len(each['jobs'])} jobs, from {each['receipts']} receipts"
        for each in view["publishers"]
    ]
    lines += [f"invalid: {problem}" for problem in problems]
    output.result(document, lines or ["no valid receipts"])
    if code is ExitCode.UNTRUSTED:
        output.note(
            "all signatures are valid, but the signers are not trusted: anyone can sign receipts "
            "with fresh keys. If you know the publishers, name them with --publisher ID."
        )
    return code
