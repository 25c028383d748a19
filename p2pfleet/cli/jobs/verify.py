"""``verify``: recompute every certificate of a results folder or report, and check its signer."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs.destination import unused_path
from p2pfleet.cli.jobs.saving import results_command
from p2pfleet.cli.node.control import check_peer
from p2pfleet.cli.options import common
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import NODE_FILE, default_data_dir, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.own_publishers import is_remembered

if TYPE_CHECKING:
    from p2pfleet.core.wire.verified import VerifiedSnapshot
    from p2pfleet.jobs.report.build import CheckedPage
    from p2pfleet.jobs.results.verify import Verification

RETRIES_MAX = 16


@click.command(epilog=exit_codes(ExitCode.UNTRUSTED, ExitCode.DAMAGED))
@click.argument("results_dir", metavar="RESULTS", type=click.Path(path_type=Path))
@click.option(
    "--results", "outputs", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
    help="If RESULTS is an HTML report: also check the outputs in this results folder.",
)  # fmt: skip
@click.option("--publisher", metavar="ID", help="Require the job to be from this peer id.")
@click.option(
    "--trust", type=click.Path(path_type=Path, dir_okay=False), metavar="SNAPSHOT",
    help="Also weigh the votes by this signed trust snapshot (default: only the publisher's).",
)  # fmt: skip
@click.option(
    "--data-dir", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
    help="Folder with your identity (default: the default data folder and those below it).",
)  # fmt: skip
@common
@click.pass_obj
def verify(
    output: Output,
    results_dir: Path,
    outputs: Path | None,
    publisher: str | None,
    trust: Path | None,
    data_dir: Path | None,
) -> int:
    """Check every certificate and every output in RESULTS, offline.

    RESULTS is a results folder or an HTML report from 'p2pfleet job report'. A report contains the
    evidence but not the outputs; its text is checked against the evidence.

    Anyone can forge a consistent folder with new keys. The exit code is therefore 0 only if the
    results are signed by a known publisher: your own identity, one in trusted_publishers in your
    node.toml, or the one named by --publisher. Unsigned results (format 1) are checked in full, but
    the exit code is 3 at best.
    """
    named = check_peer(publisher) if publisher is not None else None
    from p2pfleet.jobs.results.reader import read_trust
    from p2pfleet.jobs.results.writer import RETRY

    own_trust = None if trust is None else read_trust(trust)
    page: CheckedPage | None = None
    if results_dir.is_file():
        from p2pfleet.jobs.report.build import check_page

        page = check_page(results_dir, outputs, own_trust)
        found = page.verification
    else:
        from p2pfleet.jobs.results.verify import verify_results

        if outputs is not None:
            raise usage_error(
                f"{results_dir} is not an HTML report.",
                "--results applies only to a report: leave it out.",
            )
        found = verify_results(results_dir, own_trust)
    problems = list(found.problems)
    retries = _retries(results_dir, own_trust, problems)
    for number, again in enumerate(retries, 1):
        problems += [f"in {'retry/' * number}: {problem}" for problem in again.problems]
        if again.publisher != found.publisher:
            problems.append(f"in {'retry/' * number}: another publisher's job")
    if page is not None and page.text is False and not problems:
        problems.append("the report's text does not match its evidence: do not trust it")
    if named is not None and found.publisher != named:
        problems.append(
            f"the job is from {peer_text(found.publisher)}, not from the publisher named"
        )
    root = "named by --publisher" if named is not None else _root(found.publisher, data_dir)
    doubts = [] if problems else _doubts(found, root, page, DataDir(data_dir, None))
    if problems:
        code = ExitCode.FAILED
    elif doubts:
        code = ExitCode.UNTRUSTED
    else:
        code = ExitCode.OK
    document = _document(found, problems, root, code)
    document["untrusted"] = doubts
    document["retries"] = [
        {"job": again.job, "units": again.units, "certified": again.certified, "basis": again.basis}
        for again in retries
    ]
    if page is not None:
        document["page"] = {
            "version": page.version, "text_checked": page.text is not None, "outputs": page.outputs,
            "format": page.format,
        }  # fmt: skip
    output.result(document, _lines(found, problems, root, page, retries))
    for doubt in doubts:
        output.note(doubt)
    if outputs is not None and (outputs / RETRY).exists():
        output.note(f"A report covers one job. To check {RETRY}/ too, run verify on {outputs}.")
    return code


def _doubts(
    found: Verification, root: str | None, page: CheckedPage | None, place: DataDir
) -> list[str]:
    """Return the reasons why consistent results cannot be trusted; none means exit code 0."""
    doubts = []
    if not found.signed:
        doubts.append(
            "internally consistent, but not signed by the publisher (format 1 has no signature): "
            "anyone who knows the job can forge such results with new keys. The publisher gets "
            f"signed ones from an up-to-date node: {results_command(place, found.job)}"
        )
    elif root is None:
        doubts.append(
            "internally consistent; trust root not checked: anyone can forge such a folder with "
            "new keys. If you know who published the job, name them with --publisher ID."
        )
    if page is not None and page.text is None:
        again = command(
            place, "job", "report", found.job[:12], "--html", unused_path("report", ".html")
        )
        doubts.append(
            "the report's text could not be checked. Verify it with the version that wrote it. "
            f"Its publisher can regenerate it: {again}"
        )
    return doubts


def _retries(
    folder: Path, trust: VerifiedSnapshot | None, problems: list[str]
) -> list[Verification]:
    """Verify the nested ``retry/`` folders, outermost first."""
    from p2pfleet.jobs.results.verify import verify_results
    from p2pfleet.jobs.results.writer import RETRY

    found: list[Verification] = []
    while (folder := folder / RETRY).is_dir():
        if len(found) == RETRIES_MAX:
            problems.append(f"more than {RETRIES_MAX} nested retries: verify {folder} by itself")
            break
        found.append(verify_results(folder, trust))
    return found


def _root(publisher: PeerId, data_dir: Path | None) -> str | None:
    """Return why ``publisher`` is trusted, if the user's data folders give a reason."""
    if publisher in own_peers(data_dir) or is_remembered(_folders(data_dir)[0], publisher):
        return "own identity"
    if publisher in trusted_peers(data_dir):
        return "trusted in node.toml"
    return None


def _document(
    found: Verification, problems: list[str], root: str | None, code: ExitCode
) -> dict[str, Any]:
    return {
        "verified": code is ExitCode.OK,
        "consistent": not problems,
        "trust_root": root,
        "signed": found.signed,
        "format": found.format,
        "basis": found.basis,
        "job": found.job,
        "publisher": peer_text(found.publisher),
        "rule": found.rule,
        "units": found.units,
        "certified": found.certified,
        "settled": found.settled,
        "failed": found.failed,
        "open": found.open,
        "outputs": found.outputs,
        "voters": found.voters,
        "by_publishers_word": found.audited,
        "by_single_vote": found.single,
        "by_newcomers_alone": found.newcomers,
        "with_endorsements": found.endorsed,
        "ringers": found.ringers,
        "snapshots": [
            {
                "hash": used.hash,
                "signer": peer_text(used.signer),
                "number": used.number,
                "peers": used.peers,
                "units": used.units,
            }
            for used in found.snapshots
        ],
        "weighed_by": None if found.weighed_by is None else peer_text(found.weighed_by),
        "problems": problems,
    }


def _lines(
    found: Verification,
    problems: list[str],
    root: str | None,
    page: CheckedPage | None,
    retries: Sequence[Verification],
) -> list[str]:
    lines = [
        f"job         {found.job}",
        f"publisher   {peer_text(found.publisher)}" + (f" ({root})" if root else ""),
        f"signature   {'valid' if found.signed else 'missing or invalid'} (format {found.format})",
        f"asked for   {found.rule}",
        f"units       {found.units}: {found.certified} certified, {found.settled} of them settled,"
        f" {found.failed} failed, {found.open} open",
        f"outputs     {found.outputs if page is None or page.outputs else 'not included'}, "
        f"by {found.voters} volunteers",
        f"decided by  the publisher's execution: {found.audited}; a single vote: "
        f"{found.single}; newcomers' votes only: {found.newcomers}",
    ]
    lines += _basis_lines(found, "basis       ")
    if found.ringers is not None:
        told = f"{found.ringers} revealed" if found.ringers else "hidden: the job had not ended"
        lines.append(f"test units  {told}")
    lines += _trust_lines(found)
    for again in retries:
        lines.append(
            f"retry       job {again.job[:12]}: {again.certified} of {again.units} units certified"
        )
        lines += _basis_lines(again, " " * 12)
    if problems:
        lines.append(f"PROBLEMS    {len(problems)}")
        lines += [f"  - {problem}" for problem in problems]
    elif page is None:
        lines.append("every certificate and every output holds")
    else:
        lines += _page_lines(page)
    return lines


def _basis_lines(found: Verification, label: str) -> list[str]:
    if found.basis is None:
        return []
    source = " (signed by the publisher)" if found.signed else ""
    return [f"{label}{found.basis['sentence']}{source}"]


def _page_lines(page: CheckedPage) -> list[str]:
    if page.outputs:
        lines = ["every certificate and every output holds"]
    else:
        lines = [
            "every certificate holds; the report has no outputs (check them with --results DIR)"
        ]
    if page.text:
        return [*lines, "the report's text matches its evidence"]
    return [
        *lines,
        f"the report's text was not checked (from p2pfleet {page.version}): rely on the above",
    ]


def _trust_lines(found: Verification) -> list[str]:
    lines = [
        f"snapshot    {used.hash[:16]} (number {used.number}) by {peer_text(used.signer)}: "
        f"{used.peers} peers, for {used.units} units"
        for used in found.snapshots
    ]
    if not found.weighs:
        lines.append("snapshot    none is needed: with a fixed quorum all votes have equal weight")
    elif not lines and found.certified:
        lines.append("snapshot    no trust snapshot: every volunteer was a newcomer")
    if found.weighed_by is not None:
        lines.append(
            f"weighed     again, by the records of {peer_text(found.weighed_by)} (--trust); "
            "the publisher's own executions were accepted as is"
        )
    return lines


def _folders(data_dir: Path | None) -> list[Path]:
    folder = DataDir(data_dir, None).folder if data_dir else default_data_dir()
    return [folder, *sorted(path for path in folder.glob("networks/*") if path.is_dir())]


def own_peers(data_dir: Path | None) -> set[bytes]:
    """Return the peers whose identity files are in the data folders; create none."""
    files = [folder / "identity.key" for folder in _folders(data_dir)]
    files = [file for file in files if file.is_file()]
    if not files:
        return set()
    from p2pfleet.adapters.store import load_or_create_identity, peer_of

    return {peer_of(load_or_create_identity(file)) for file in files}


def trusted_peers(data_dir: Path | None) -> set[bytes]:
    """Return the publishers that the configurations trust. An invalid one trusts nobody."""
    found: set[bytes] = set()
    for folder in _folders(data_dir):
        if (folder / NODE_FILE).is_file():
            try:
                found.update(load_config(None, data_dir=folder).trusted_publishers)
            except P2pfleetError:
                continue
    return found
