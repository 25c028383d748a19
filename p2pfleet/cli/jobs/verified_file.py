"""Describe a results file that ``verify`` has checked: what holds, and on whose word."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from p2pfleet.core.model.bound_words import worded
from p2pfleet.core.model.ids import peer_text
from p2pfleet.evidence.row_text import ROW, copied_text, counted, one_signature_text

if TYPE_CHECKING:
    from p2pfleet.evidence.file_evidence import SignedFile
    from p2pfleet.evidence.verify import Verification
    from p2pfleet.evidence.verify_file import CheckedFile


def file_document(file: CheckedFile) -> dict[str, Any]:
    """Return the JSON field ``file``."""
    return {
        "format": file.signed.form,
        "identical": file.identical,
        "rows": file.rows,
        "signed_rows": file.signed.rows if file.signed.columns else None,
        "failed_rows": file.signed.failed if file.signed.columns else None,
        "different_rows": list(file.different),
        "checked_columns": [one.name for one in file.signed.columns],
        "unchecked_columns": list(file.unchecked),
    }


def file_lines(file: CheckedFile, problems: Sequence[str], root: str | None) -> list[str]:
    """Return the text for people."""
    job, signed = file.job, file.signed
    facts = [
        ("job", job.job),
        ("publisher", peer_text(job.publisher) + (f" ({root})" if root else "")),
    ]
    if signed.columns:
        failed = f", of which {signed.failed:,} without a result" if signed.failed else ""
        facts.append(("signed rows", f"{signed.rows:,}{failed}"))
    if problems:
        verdict = [f"PROBLEMS    {len(problems)}", *(f"  - {problem}" for problem in problems)]
    else:
        facts += [*_coverage(file), *_grounds(file)]
        what = "the results of every row are" if signed.columns else "the file is"
        verdict = [f"{what} what the publisher signed"]
    return [*(f"{label:<12}{text}" for label, text in facts), *verdict]


def _coverage(file: CheckedFile) -> list[tuple[str, str]]:
    checked = ", ".join(one.name for one in file.signed.columns)
    facts = [("checked", f"row by row: {checked}" if checked else "the file as a whole")]
    others = ", ".join(name or "(no name)" for name in file.unchecked)
    if file.identical and others:
        facts += [
            ("unchanged", "the whole file is byte for byte as the publisher saved it"),
            ("not checked", f"that the model was given the inputs in the other columns ({others})"),
        ]
    elif file.identical:
        facts.append(("not checked", "which inputs the model was given"))
    else:
        rest = f"the input's and other columns ({others})" if others else "the inputs"
        facts.append(
            (
                "not checked",
                f"{rest}: the file was saved again or edited, and they may have changed",
            )
        )
    return facts


def volunteers_text(found: Verification) -> str:
    """Count the voters, unless the evidence lacks some."""
    return "volunteers" if found.copied else counted(found.voters, "volunteer")


def _grounds(file: CheckedFile) -> list[tuple[str, str]]:
    """Say what rests on the volunteers' certificates, and what on the publisher's signature."""
    job = file.job.with_retries()
    by = volunteers_text(job) + (" and the publisher" if job.audited else "")
    voted = job.voters or job.copied
    if job.audited == job.certified and not voted:
        by = "the publisher alone: nobody voted"
    held = f"hashes of the raw outputs of the job, by {by}"
    facts = [("certified", held if job.certified else "no output of the job")]
    if job.copied:
        facts.append(("copied", copied_text(job.copied)))
    if job.certified and voted:
        own = "the publisher's own execution, or " if job.audited else ""
        facts.append(("asked for", own + job.plain_rule))
    facts.append(
        (
            "on trust",
            "only the publisher's signature says that these results were made from those outputs, "
            "which row each belongs to, why any is missing, and that any checks were random",
        )
    )
    if file.signed.units != job.settled:
        return [*facts, ("error bound", "none for this file, which has only some of the results")]
    noun = _noun(file.signed, job.basis)
    if job.one_signature:
        facts.append(("votes", one_signature_text(job.one_signature, noun, job.own_signatures)))
    if job.basis is not None and job.settled:
        facts.append(("error bound", worded(job.basis, noun, own=False)))
    return facts


def _noun(signed: SignedFile, basis: dict[str, Any] | None) -> str:
    """Name what the audits count, which is not always a row of the file.

    Evidence does not name the task, but tasks on sound give each row its times.
    """
    if {"start", "end"} <= {one.name for one in signed.columns if one.type == "float64"}:
        return "audio window"
    if basis and (rows := basis["rows"]) and signed.columns:
        return ROW if signed.rows - signed.failed <= rows["settled"] <= signed.rows else "input"
    return ROW
