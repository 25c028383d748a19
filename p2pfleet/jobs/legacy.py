"""The rules that let the same command resume a job which an earlier release began.

A job is resumed only if its model, units and terms are equal, so each rule reproduces what a
release wrote. ``tests/compat`` has such jobs.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pfleet.core.model.ids import Cid, JobId
from p2pfleet.jobs.submit.fingerprint import Fingerprint
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.jobs.submit.submission import LEAST_LIMITS
from p2pfleet.runtime.job_note import JobNote


def fingerprints(inputs: Fingerprint, request: SubmitRequest, model: Cid) -> tuple[str, str]:
    """Return a request's fingerprint, and that of 0.1.0, which compared exactly by default.

    No new job has the second, so a new ``--exact`` job is not taken for one with default terms.
    """
    return inputs.of(request, model), inputs.of(request, model, tolerance=bool(request.tolerance))


def fitted_limits(note: JobNote) -> list[str]:
    """Return the limits that a job's request left open. Release 0.1.0 noted only their defaults."""
    if note.fitted is not None:
        return note.fitted
    return [name for name, least in LEAST_LIMITS.items() if note.request.get(name) == least]


def not_resumed(name: str, inputs: str, notes: Mapping[JobId, JobNote]) -> list[str]:
    """Say why a job ``name`` that 0.3.0 or an earlier release left unfinished is not resumed."""
    return [
        f"this is a new job, because the unfinished job {job.hex()[:12]} of an earlier release has "
        "other inputs. If the files are the same, that release read them differently: their "
        "header, a row of units, broken characters, or deep or newly supported pictures."
        for job, note in notes.items()
        if not note.version and note.request.get("name") == name and note.inputs != inputs
    ]
