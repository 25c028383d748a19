"""A request's terms as job notes and task records store them, and the hashes of these forms.

An interrupted job is found again by such a hash, so none of them may change. A term that is added
later counts only if it is given.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import Confidence, QuorumOrOwn, StopRule
from p2pfleet.publishing.records.request import TERMS, SubmitRequest
from p2pfleet.publishing.records.term_groups import LEAST_LIMITS, TRUSTED

PLACEHOLDERS: Final[Mapping[str, float]] = {**LEAST_LIMITS, "expires_h": 24.0}
"""What is stored for a limit that the request leaves open."""
SCHEDULE: Final = ("priority", "expires_h")
DESCRIPTION: Final = ("name", "purpose", "subject", "licence")
"""Neither these nor the schedule can change a result, so a task stays the same when they change."""
CHECKS: Final = (
    "quorum", "confidence", "assume_faulty", "replicas_max", "weighted", "audit", "max_wrong",
    "ringers", "strict", "model_class", "volunteers", "key_delegate", "deadline",
)  # fmt: skip
"""The terms that a task must impose on rows whose first job was another task's."""

_ALWAYS_NOTED: Final = frozenset((
    "assume_faulty", "audit", "budget", "confidence", "deadline", "inputs", "key_delegate",
    "licence", "model", "model_class", "name", "priority", "private", "purpose", "quorum",
    "replicas_max", "resume", "ringers", "shards", "split", "strict", "subject", "tolerance",
    "tolerances", "unit_seconds", "units", "volunteers", "window_s",
))  # fmt: skip
_NEVER_NOTED: Final = frozenset((
    "rows", "full_optimization", "is_local", "series",
    "own_cores", "weighted", "kind",  # the same job can go on with other values
    "masks",  # the model's hash covers them
))  # fmt: skip
_FREE: Final = (*SCHEDULE, *DESCRIPTION, "own_cores", "resume", "tolerance", "window_s")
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
_NEVER_IN_KEY: Final = frozenset((
    "to", "anew", "yes", "verbose", "wait", "wait_for_peers", "own_cores", "gpu", "upload_mbit",
    "header", "pixel_range",  # the fingerprint of the units tells whether these change the job
))  # fmt: skip


def noted(request: SubmitRequest) -> dict[str, Any]:
    """Return the fields of a request that the note on its job stores."""
    usual = {name: value for name, value in SubmitRequest().flat().items() if name in _ALWAYS_NOTED}
    given = {name: value for name, value in request.params().items() if name not in _NEVER_NOTED}
    return {**usual, **PLACEHOLDERS, **given}


def fingerprinted(request: SubmitRequest) -> dict[str, Any]:
    """Return the fields that must be equal for a request to resume a job."""
    terms = noted(request) | {"tolerance": "exact" if request.checking.exact else "tolerance"}
    if isinstance(request.reading.columns, tuple):
        terms["columns"] = ",".join(request.reading.columns)
    if request.decoding is not None:
        terms.setdefault("batch", 1)
    # The header shows in the units, so confirming a guess resumes the job.
    for name in ("model", "inputs", "resume", "header"):
        terms.pop(name, None)
    return terms


def terms_hash(request: SubmitRequest) -> str:
    """Hash the terms that must be equal for a client to continue a task's unfinished jobs."""
    hashed = {*TERMS, "tolerances", "gpu"}.difference(_FREE)
    terms = {name: value for name, value in request.params().items() if name in hashed}
    return sha256(
        msgspec.json.encode(terms | {"exact": request.checking.exact}, order="sorted")
    ).hex()


def kept_terms(request: SubmitRequest) -> dict[str, Any]:
    """Return the terms that a task's record keeps, for the parts that the node publishes itself."""
    fields = request.flat()
    return {name: fields[name] for name in (*SCHEDULE, *DESCRIPTION, *CHECKS, "batch", "own_cores")}


def rule_terms(stop: StopRule, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that give a request the rule ``stop`` of the ``stored`` one.

    Up to release 0.7.0, a task had the rule ``TRUSTED`` without asking for it.
    """
    if isinstance(stop, Confidence) and not stored.get("confidence"):
        return {"weighted": True, "quorum": TRUSTED}
    return {"weighted": isinstance(stop, QuorumOrOwn)}


def local_options(values: Mapping[str, Any], typed: Collection[str]) -> list[tuple[str, Any]]:
    """Return those ``values`` of a command's options that name the folder of its local job."""
    found = {name: one for name, one in values.items() if name in _ALWAYS_IN_KEY or name in typed}
    found["expires_h"] = found["expires_h"] or PLACEHOLDERS["expires_h"]
    found["window_s"] = found.pop("window", None) or found["window_s"]
    if "top" in found and values["min_score"] is None:
        found["top"] = found["top"] or 1
    return sorted(one for one in found.items() if one[0] not in _NEVER_IN_KEY)
