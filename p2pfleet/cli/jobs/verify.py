"""``verify``: check a results file, folder or report against its evidence, and check its signer."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs.saving import results_command
from p2pfleet.cli.jobs.verified_file import file_document, file_lines, volunteers_text
from p2pfleet.cli.node.control import check_peer
from p2pfleet.cli.options import data_dir_option, with_output
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import NODE_FILE, default_data_dir, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.bound_words import worded
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.evidence.row_text import copied_text, counted, one_signature_text, unit_states_text
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.own_publishers import is_remembered
from p2pfleet.publishing.command.destination import unused_path
from p2pfleet.publishing.records.earlier_keys import earlier_folders
from p2pfleet.publishing.records.output_names import EVIDENCE_SUFFIX, evidence_path, format_of

if TYPE_CHECKING:
    from p2pfleet.evidence.report.build import CheckedPage
    from p2pfleet.evidence.verify import Verification
    from p2pfleet.evidence.verify_file import CheckedFile


@click.command(epilog=exit_codes(ExitCode.UNTRUSTED, ExitCode.DAMAGED))
@click.argument("results_dir", metavar="RESULTS", type=click.Path(path_type=Path))
@click.option(
    "--results", "outputs", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
    help="If RESULTS is an HTML report: also check the outputs in this results folder.",
)  # fmt: skip
@click.option(
    "--evidence", type=click.Path(path_type=Path, dir_okay=False), metavar="FILE",
    help=f"If RESULTS is a results file: its evidence (default: RESULTS{EVIDENCE_SUFFIX}).",
)  # fmt: skip
@click.option("--publisher", metavar="ID", help="Require the job to be from this peer id.")
@click.option(
    "--trust", type=click.Path(path_type=Path, dir_okay=False), metavar="SNAPSHOT",
    help="Also weigh the votes by this signed trust snapshot (default: only the publisher's).",
)  # fmt: skip
@data_dir_option("Your node's data folder (default: the default one and those below it).")
@with_output
def verify(
    output: Output,
    results_dir: Path,
    outputs: Path | None,
    evidence: Path | None,
    publisher: str | None,
    trust: Path | None,
    data_dir: Path | None,
) -> int:
    """Check RESULTS against the evidence that their publisher signed, offline.

    RESULTS is a results file such as vectors.parquet, a results folder, or an HTML report from
    'p2pfleet job report'.

    In a file, the result columns are checked row by row against the evidence that was saved beside
    it. The input's columns are not checked. In a folder, every certificate and output is checked,
    and every other file is named; one that could be taken for a result fails the check. A report
    contains the evidence but not the outputs; its text is checked against the evidence.

    Anyone can forge consistent results with new keys. The exit code is therefore 0 only if the
    results are signed by a known publisher: your own identity, one in trusted_publishers in your
    node.toml, or the one named by --publisher. Unsigned results (format 1) are checked in full, but
    the exit code is 3 at best.

    A result fails the check if your node has since caught all the volunteers that signed it.
    """
    named = check_peer(publisher) if publisher is not None else None
    from p2pfleet.evidence.reader import read_trust
    from p2pfleet.evidence.writer import RETRY

    own_trust = None if trust is None else read_trust(trust)
    page: CheckedPage | None = None
    file: CheckedFile | None = None
    problems: list[str] = []
    is_file = _is_results_file(results_dir, evidence)
    if outputs is not None and (is_file or not results_dir.is_file()):
        raise usage_error(
            f"{results_dir} is not an HTML report.",
            "--results applies only to a report: leave it out.",
        )
    if is_file:
        from p2pfleet.evidence.verify_file import check_file

        evidence = evidence or evidence_path(results_dir)
        with output.while_busy(lambda: f"checking {results_dir}"):
            file = check_file(results_dir, evidence, own_trust)
        found = file.job
        problems += file.problems
    elif results_dir.is_file():
        from p2pfleet.evidence.report.build import check_page
        from p2pfleet.evidence.report.page import WHOLE_FORMAT

        page = check_page(results_dir, outputs, own_trust)
        found = page.verification
    else:
        from p2pfleet.evidence.verify import verify_results

        found = verify_results(results_dir, own_trust)
    problems += found.problems
    withdrawn = _withdrawn(found, data_dir)
    problems += _gaps(found, withdrawn)
    unsigned = _unsigned(found, problems)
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
    document["untrusted"], document["withdrawn"] = doubts, withdrawn
    document["retries"] = [
        {"job": again.job, "units": again.units, "certified": again.certified, "basis": again.basis}
        for again in found.retries
    ]
    whole = found.with_retries()
    counts = "units", "certified", "settled", "failed", "open"
    document["with_retries"] = {name: getattr(whole, name) for name in counts}
    if page is not None:
        document["page"] = {
            "version": page.version, "text_checked": page.text is not None, "outputs": page.outputs,
            "format": page.format,
        }  # fmt: skip
    document["unsigned_files"] = unsigned
    if file is None:
        output.result(document, _lines(whole, problems, root, page, unsigned))
    else:
        document["file"] = {"evidence": str(evidence), **file_document(file)}
        output.result(document, file_lines(file, problems, root))
    for doubt in doubts:
        output.note(doubt)
    if page is not None and page.format < WHOLE_FORMAT:
        output.note(
            f"A report of format {page.format} covers only a job's first part, without retries. "
            "If the job has more, make the report again."
        )
    elif outputs is not None and (outputs / (f"{RETRY}/" * (len(found.retries) + 1))).exists():
        output.note(f"The report is older than the last retry. To check that, verify {outputs}.")
    return code


def _is_results_file(path: Path, evidence: Path | None) -> bool:
    """Tell a results file from a folder and a report, or raise if ``path`` can be none of them."""
    if path.is_dir():
        if evidence is not None:
            raise usage_error(f"{path} is a folder, which holds its evidence.", "Omit --evidence.")
        return False
    if path.suffix == EVIDENCE_SUFFIX:
        raise usage_error(
            f"{path} is the evidence, not the results.",
            f"Name the results: {command(None, 'verify', path.with_suffix(''))}",
        )
    if evidence is None and not format_of(path) and not evidence_path(path).exists():
        return False
    if not path.exists():
        raise usage_error(f"{path} does not exist.", "Check the name and the folder.")
    return True


def _withdrawn(found: Verification, data_dir: Path | None) -> int:
    """Count the results whose voters were all caught, by the records in the user's data folders."""
    if not found.voted:
        return 0
    from p2pfleet.publishing.node.reuse.earlier_jobs import stored_standing

    folders = [one for folder in _folders(data_dir) for one in (folder, *earlier_folders(folder))]
    tables = [stored_standing(one) for one in folders if (one / "node.sqlite").is_file()]
    return sum(
        count
        for (issued_ms, voters), count in found.voted.items()
        if all(any(table.voids([peer], issued_ms) for table in tables) for peer in voters)
    )


def _gaps(found: Verification, withdrawn: int) -> Iterator[str]:
    """Yield the reasons why validly signed results are not the whole job's."""
    if withdrawn:
        yield (
            f"{counted(withdrawn, 'result')} withdrawn: only volunteers that you have since caught "
            "giving wrong results have signed them. Run the job's command again to correct them"
        )
    if not found.prepared:
        yield (
            "these are the results of only the first rows: the job was interrupted or cancelled "
            "before the rest of its input was published"
        )


def _unsigned(found: Verification, problems: list[str]) -> list[str]:
    """Return the paths that no signature covers. Those that look like results are problems."""
    from p2pfleet.tables.inputs.row_index import printable

    problems += [
        f"{printable(path)} is not signed, but could be taken for a result: move it out of the "
        "folder"
        for path, like_result in found.unsigned
        if like_result and not re.match("(retry/)*outputs/", path)  # the job names those itself
    ]
    return [printable(path) for path, _ in found.unsigned]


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
            "internally consistent; trust root not checked: anyone can forge such results with "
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
        "one_signature": found.one_signature,
        "copied": found.copied,
        "by_newcomers_alone": found.newcomers,
        "with_endorsements": found.endorsed,
        "ringers": found.ringers,
        "parts": found.parts,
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
    unsigned: Sequence[str],
) -> list[str]:
    lines = [
        f"job         {found.job}",
        f"publisher   {peer_text(found.publisher)}" + (f" ({root})" if root else ""),
        f"signature   {'valid' if found.signed else 'missing or invalid'} (format {found.format})",
        f"asked for   {found.plain_rule}",
        "units       "
        + unit_states_text(found.units, found.certified, found.settled, found.failed, found.open),
        f"outputs     {found.outputs if page is None or page.outputs else 'not included'}, "
        f"{_authors(found)}",
        f"decided by  the publisher's execution: {found.audited}; a single vote: "
        f"{found.single}; newcomers' votes only: {found.newcomers}",
    ]
    if found.copied:
        lines.append(f"copied      {copied_text(found.copied)}")
    if found.one_signature:
        single = one_signature_text(found.one_signature, own=found.own_signatures)
        lines.append(f"votes       {single}")
    if found.basis is not None:
        source = " (signed by the publisher)" if found.signed else ""
        lines.append(f"basis       {worded(found.basis, own=False)}{source}")
    if found.ringers is not None:
        told = f"{found.ringers} revealed" if found.ringers else "hidden: the job had not ended"
        lines.append(f"test units  {told}")
    lines += _trust_lines(found)
    for again in found.retries:
        lines.append(
            f"retry       job {again.job[:12]}: {again.certified} of {again.units} units certified"
        )
    lines += [f"not signed  {path}" for path in unsigned]
    if problems:
        lines.append(f"PROBLEMS    {len(problems)}")
        lines += [f"  - {problem}" for problem in problems]
    elif page is None or page.outputs:
        rest = "; the files that are not signed were not checked" if unsigned else ""
        lines.append(f"every certificate and every output holds{rest}")
    else:
        hint = "check them with --results DIR"
        lines.append(f"every certificate holds; the report has no outputs ({hint})")
    if page is not None and not problems:
        unchecked = f"was not checked (from p2pfleet {page.version}): rely on the above"
        lines.append(f"the report's text {'matches its evidence' if page.text else unchecked}")
    return lines


def _authors(found: Verification) -> str:
    if not found.audited:
        return f"by {volunteers_text(found)}"
    voted = found.voters or found.copied
    return "by the publisher " + (f"and {volunteers_text(found)}" if voted else "alone")


def _trust_lines(found: Verification) -> list[str]:
    lines = [
        f"snapshot    {used.hash[:16]} (number {used.number}) by {peer_text(used.signer)}: "
        f"{used.peers} peers, for {used.units} units"
        for used in found.snapshots
    ]
    if not found.weighs:
        lines.append("snapshot    none is needed: with a fixed quorum all votes have equal weight")
    elif not lines and found.certified > found.copied:
        whose = " of the present key" if found.copied else ""
        lines.append(f"snapshot    no trust snapshot: every volunteer{whose} was a newcomer")
    if found.weighed_by is not None:
        own = "own executions and copies" if found.copied else "own executions"
        lines.append(
            f"weighed     again, by the records of {peer_text(found.weighed_by)} (--trust); "
            f"the publisher's {own} were accepted as is"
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
