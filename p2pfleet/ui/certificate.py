"""Fetch the certificate of one unit for the Network page."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from p2pfleet.ports.replies.certificates import CERTIFICATE
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.ui.job_page import ACCOUNT_UNITS_PER_S
from p2pfleet.ui.reader import NodeReader

UNLISTED_S: Final = 30


def certificate(
    reader: NodeReader, jobs: Sequence[JobView], job_id: str, unit: int | None, followed: bool
) -> dict[str, Any] | None:
    """Return the ``job``, and the certificate that was ``found`` or the ``problem``.

    The defaults are the newest own job among ``jobs``, and the unit that ``unit show`` chooses.
    Without an own job there is nothing to show.
    """
    job = next((one for one in jobs if one["own"] and one["id"].startswith(job_id)), None)
    every_s: float = UNLISTED_S  # a part or a retry, which a reputation's history may name
    version = None
    if job is not None:
        # The node reads all the job's frames, as it does for the job's account.
        cost_s = (job["done"] or 0) / (job["batch"] or 1) / ACCOUNT_UNITS_PER_S
        job_id, every_s = job["id"], max(2, cost_s) if job["state"] == "active" else 0
        version = job["state"], job["votes"], job["certified"], job["settled"], job["failed"]
    if not job_id:
        return None
    fetch = partial(CERTIFICATE.call_sync, reader, job=job_id, unit=unit, followed=followed)
    key = CERTIFICATE.name, job_id, unit, followed
    entry = reader.in_background(key, fetch, every_s, version, 0.3)
    return {"job": job_id, "found": entry.value, "problem": entry.error and entry.error.message}
