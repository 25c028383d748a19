"""Find the units of a finished job that have no result and can be published again."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import Cid, JobId
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.ports.store import Store


def unanswered(store: Store, job: JobId, view: Mapping[str, Any]) -> tuple[Cid, list[int]]:
    """The model of an own job, and its units without an answer. ``view`` is the job as people see
    it. Blocks; call it in a thread. Raises :class:`P2pfleetError` if there is nothing to retry."""
    if not view["own"] or view["state"] == "active":
        raise P2pfleetError(
            "Only a job that you published and that has ended can be retried.",
            "See `p2pfleet job list --own`.",
            ExitCode.USAGE,
        )
    stored = store.job(job)
    assert stored is not None, "own jobs are stored"
    answered = {unit for unit, state, _ in store.units(job) if state in ("certified", "settled")}
    units = [unit for unit in range(view["units"]) if unit not in answered]
    if not units:
        raise P2pfleetError(
            "Every unit of that job has an answer.", "There is nothing to retry.", ExitCode.USAGE
        )
    manifest: Manifest = decode(stored.manifest.body, Manifest, MAX_FRAME_BYTES)
    return manifest.model, units
