"""The rules that let the same command resume a job which an earlier release began.

A job is resumed only if its model, units and terms are equal, so each rule reproduces what a
release wrote. ``tests/compat`` has such jobs.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from p2pfleet.core.model.ids import Cid, JobId
from p2pfleet.jobs.job_note import JobNote
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.publisher.submit.fingerprint import Fingerprint
from p2pfleet.publisher.submit.submission import EXPIRES_H, LEAST_LIMITS

LARGE_UNITS: Final = "batch"
UNIT_WORDS: Final = (LARGE_UNITS, "call")
"""How the names of a task's units began in 0.2.0, which made large ones, and in 0.3.0. Neither
release narrowed the model's inputs."""

_ALWAYS_IN_KEY: Final = frozenset((
    "assume_faulty", "audit", "batch", "budget", "chunk", "column", "columns", "confidence",
    "cpu_s", "data_dir", "deadline", "detach", "dry_run", "exact", "expires_h", "inputs",
    "key_delegate", "labels", "language", "lease_s", "licence", "local", "max_tokens", "max_wrong",
    "memory_mb", "model", "model_class", "multi_label", "n", "name", "network", "normalize",
    "output_mb", "pair", "passage", "pooling", "prefix", "priority", "private", "purpose", "query",
    "quorum", "raw", "replicas_max", "ringers", "seed", "shards", "sheet", "split", "stop",
    "strict", "subject", "subtitles", "system", "temperature", "template", "tolerance", "top",
    "top_p", "translate", "unit_seconds", "vad", "volunteers", "window_s",
))  # fmt: skip
"""The options whose defaults the releases hashed too. Never change this list."""


def local_options(values: Mapping[str, Any], typed: Collection[str]) -> dict[str, Any]:
    """Return the options that name the folder of a ``--local`` job, as the releases chose them.

    Any newer option counts only if it was ``typed``, so adding one loses no interrupted job.
    """
    found = {name: one for name, one in values.items() if name in _ALWAYS_IN_KEY or name in typed}
    found["expires_h"] = found["expires_h"] or EXPIRES_H  # the default of 0.3.0
    found["window_s"] = found.pop("window", None) or found["window_s"]  # one flag in 0.3.0
    if "top" in found and values["min_score"] is None:
        found["top"] = found["top"] or 1  # its default in 0.3.0
    return found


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
