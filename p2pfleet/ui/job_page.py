"""Gather the node's views of its jobs: the list, and one job with the map of its units.

A view that costs the node time per unit is refreshed at an interval that grows with the job.
"""

import math
import threading
import time
from collections import deque
from functools import partial
from typing import Any, Final

from p2pfleet.core.errors import usage_error
from p2pfleet.evidence.summary import ACCOUNT
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.replies.jobs import (
    JOB,
    JOBS,
    JobView,
    fold_retries,
    with_retries,
)
from p2pfleet.ports.replies.peers import REPUTATION
from p2pfleet.publishing.node.results.outcomes import FOLLOW
from p2pfleet.ui.pages import LIVE_S
from p2pfleet.ui.reader import Entry, NodeReader

CELLS_MAX: Final = 500
STATE_LETTERS: Final = "ocsxf"
"""Open, certified, settled, contested and failed, as the node's method ``follow`` writes them."""
LARGE_UNITS: Final = 10_000
LARGE_LIVE_S: Final = 2.5
MAP_UNITS_PER_S: Final = 7_000
MAP_BATCH_GAIN: Final = 50
"""The most that batches make the map cheaper: it still has a letter for each item."""
ACCOUNT_UNITS_PER_S: Final = 30
SAMPLES_MAX: Final = 2_000


class JobPages:
    """Builds the job pages for any node. Methods block; any thread."""

    def __init__(self) -> None:
        self._samples: dict[NodeReader, dict[str, deque[tuple[int, int]]]] = {}
        self._with_large_job: set[NodeReader] = set()
        self._lock = threading.Lock()

    def jobs(self, reader: NodeReader) -> list[JobView]:
        """Return the node's jobs, newest first, and note how far the active ones are."""
        every_s = LARGE_LIVE_S if reader in self._with_large_job else LIVE_S
        jobs, now_ms = fold_retries(reader.read(JOBS, every_s) or []), round(time.time() * 1000)
        active = [job for job in jobs if job["state"] == "active"]
        with self._lock:
            self._with_large_job.discard(reader)
            if any(job["units"] >= LARGE_UNITS for job in active):
                self._with_large_job.add(reader)
            before, self._samples[reader] = self._samples.get(reader, {}), {}
            for job in active:
                seen = before.get(job["id"]) or deque(maxlen=SAMPLES_MAX)
                self._samples[reader][job["id"]] = seen
                if not seen or now_ms - seen[-1][0] >= LIVE_S * 1000:
                    seen.append((now_ms, job["done"] or 0))
        return jobs[::-1]

    def job(self, reader: NodeReader, job_id: str, start: int, end: int | None) -> dict[str, Any]:
        """Return one job, with a map of its units from ``start`` to before ``end``.

        The id of a retry gives the whole job, as the list shows it.
        """
        job = next((one for one in self.jobs(reader) if _has_id(one, job_id)), None)
        if job is None:  # the list has no parts, and only the jobs that ended last
            unlisted = reader.entry(JOB, 60, job=job_id)
            if unlisted.value and with_retries(unlisted.value)["state"] == "active":
                unlisted = reader.entry(JOB, LARGE_LIVE_S, job=job_id)
            if unlisted.value is None:
                return {"job": None, "problem": str(unlisted.error)}
            job = with_retries(unlisted.value)
        active = job["state"] == "active"
        version = job["state"], job["votes"], job["certified"], job["settled"], job["failed"]

        def slowly[Reply](
            method: ControlMethod[Reply], every_s: float, at_most_s: float, **params: Any
        ) -> Entry[Reply]:
            fetch = partial(method.call_sync, reader, job=job["id"], **params)
            key = (method.name, job["id"])
            return reader.in_background(key, fetch, every_s if active else 0, version, at_most_s)

        followed = reputation = None
        batch = job["batch"] or 1
        if job["own"]:
            every_s = max(LIVE_S, job["units"] / min(batch, MAP_BATCH_GAIN) / MAP_UNITS_PER_S)
            followed = slowly(FOLLOW, every_s, 2, retries=True).value
            reputation = reader.read(REPUTATION, 5)
        # Last, because it keeps the node busy.
        account = slowly(ACCOUNT, max(2, (job["done"] or 0) / batch / ACCOUNT_UNITS_PER_S), 0.05)
        with self._lock:
            samples = list(self._samples[reader].get(job["id"], ()))
        return {
            "job": job,
            "map": followed and unit_map(followed["letters"], start, end),
            "account": account.value,
            "account_age_s": time.monotonic() - account.at_s if account.value and active else 0,
            "samples": samples[:: len(samples) // 200 + 1] + samples[-1:],
            "reputation": reputation,
        }


def _has_id(job: JobView, prefix: str) -> bool:
    return any(one.startswith(prefix) for one in (job["id"], *job.get("retries", ())))


def unit_map(letters: str, start: int, end: int | None) -> dict[str, Any]:
    """Group a range of units into at most ``CELLS_MAX`` cells, each with a count per state."""
    end = len(letters) if end is None else min(end, len(letters))
    if letters and not 0 <= start < end:
        raise usage_error(
            f"the job has no units from {start} to {end}.",
            f"Its units are numbered 0 to {len(letters) - 1}.",
        )
    step = max(1, math.ceil((end - start) / CELLS_MAX))
    cells = [
        [letters.count(letter, first, min(first + step, end)) for letter in STATE_LETTERS]
        for first in range(start, end, step)
    ]
    return {"start": start, "end": end, "step": step, "cells": cells}
