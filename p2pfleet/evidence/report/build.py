"""Build the HTML report of a results folder; verify a report's evidence and text."""

import io
import re
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet import __version__
from p2pfleet.core.errors import Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.wire.verified import VerifiedSnapshot
from p2pfleet.evidence.file_evidence import unpacked
from p2pfleet.evidence.reader import newer_format, read_bounded, read_report
from p2pfleet.evidence.report import evidence, format_1, format_2
from p2pfleet.evidence.report.facts import facts_of
from p2pfleet.evidence.report.page import (
    FIRST_FORMAT,
    FORMAT,
    FORMAT_TAG,
    GENERATOR,
    VERDICTS_FORMAT,
    WHOLE_FORMAT,
    page,
)
from p2pfleet.evidence.verify import ExaminedGroup, Verification, examine
from p2pfleet.evidence.writer import REPORT

PAGE_MAX: Final = 64 * 2**20
_VERSION: Final = re.compile(re.escape(GENERATOR) + r'([0-9A-Za-z.+-]{1,40})">')
_FORMAT: Final = re.compile(re.escape(FORMAT_TAG) + r'([1-9][0-9]{0,8})">')


def make_page(folder: Path, outputs: bool) -> str:
    """Return the page of a results folder. One without ``outputs`` is temporary.

    Raises :class:`P2pfleetError` if something in the folder does not hold, or if the page cannot
    carry the evidence of a folder that will be gone.
    """
    examined = examine(folder, folder if outputs else None)
    problems = examined.verification.problems
    if problems:
        raise P2pfleetError(
            f"Cannot make a report, because the results fail verification: {problems[0]}.",
            suggest(
                "Fetch them again with '{}', or list all problems with 'p2pfleet verify'.",
                "job results",
            ),
        )
    if (archive := evidence.packed(folder)) is not None:
        return _written(examined, evidence.carrying(archive))
    if outputs:
        return _written(examined, evidence.naming(sha256(examined.jobs[0].report.data).hex()))
    job = examined.verification.job[:12]
    raise P2pfleetError(
        "The evidence for this job is too large for a page.",
        suggest(
            "Write it to a folder ('{}'), then make a page that names that folder: {}",
            f"job results {job} --output results-{job}",
            f"job report --results results-{job} --html report-{job}.html",
        ),
    )


class CheckedPage(msgspec.Struct, frozen=True):
    """A page that was verified. ``text``: whether it says what its evidence gives; ``None`` if that
    could not be told, because p2pfleet ``version`` made it. ``outputs``: whether they were at
    hand. ``format`` is the page's format version."""

    verification: Verification
    text: bool | None
    version: str
    outputs: bool
    format: int = FIRST_FORMAT


def check_page(
    file: Path, results: Path | None = None, trust: VerifiedSnapshot | None = None
) -> CheckedPage:
    """Verify the evidence that the page ``file`` carries or names, and its text.

    ``results`` is a results folder: the outputs in it are checked as well. Raises
    :class:`P2pfleetError` if the file is no page of a job's report, or has a newer format.
    """
    try:
        text = _read(file)
        made_by, named = _VERSION.search(text), _FORMAT.search(text)
        version = made_by[1] if made_by else "another program"
        form = int(named[1]) if named else FIRST_FORMAT
        if form > FORMAT:
            raise newer_format(file, form, FORMAT)
        element, found = evidence.find(text)
        alone = form < WHOLE_FORMAT
        if isinstance(found, str):
            examined = examine(_named(file, found, results), results, trust, alone)
        else:
            with unpacked(io.BytesIO(found)) as folder:
                examined = examine(folder, results, trust, alone)
        written = _written(examined, element, version, form)
    except Malformed as error:
        raise usage_error(
            f"{file} is not a verifiable report: {error}.",
            "Pass an unmodified page from 'p2pfleet job report', or a results folder.",
        ) from error
    # Another version may word the same facts differently, so a difference proves no forgery.
    known = version in (__version__, format_1.VERSION)
    same = text == written if text == written or known else None
    return CheckedPage(examined.verification, same, version, results is not None, form)


def _written(
    examined: ExaminedGroup, element: str, version: str = __version__, form: int = FORMAT
) -> str:
    if examined.verification.problems:
        return ""  # what does not hold has no page
    if examined.verification.signed and not (
        form == format_2.FORMAT and format_2.can_state(examined.jobs[0].report.fields["basis"])
    ):
        form = max(form, format_2.FORMAT + 1)  # an earlier one would leave out some of the basis
    return page(facts_of(examined, judged=form >= VERDICTS_FORMAT), element, version, form)


def _named(file: Path, report_sha256: str, results: Path | None) -> Path:
    if results is None:
        raise usage_error(
            f"{file} does not carry its evidence, which is too large for a page.",
            "Name the results folder that belongs to it with --results DIR.",
        )
    if sha256(read_report(results).data).hex() != report_sha256:
        raise usage_error(
            f"{results} is not the results folder that {file} was made from.",
            f"Its {REPORT} has the SHA-256 {report_sha256}.",
        )
    return results


def _read(file: Path) -> str:
    try:
        return read_bounded(file, PAGE_MAX).decode()
    except OSError as error:
        raise usage_error(
            f"{file} cannot be read: {error.strerror or error}.",
            "Name a results folder, or a page that 'p2pfleet job report' wrote.",
        ) from error
    except UnicodeDecodeError as error:
        raise Malformed("it is not UTF-8 text") from error
