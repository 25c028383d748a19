"""Which job of a data folder a person means, while no node runs there."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfleet.core.errors import ExitCode, P2pfleetError

if TYPE_CHECKING:
    from p2pfleet.adapters.store import SqliteStore
    from p2pfleet.core.model.ids import JobId


def find_stored_job(store: SqliteStore, text: str, advice: str) -> JobId:
    """The one job whose id begins with ``text``. Raises :class:`P2pfleetError` with ``advice``."""
    found = store.find_jobs(text)
    if len(found) != 1:
        problem = "is ambiguous" if found else "is not known"
        raise P2pfleetError(f"The job {text!r} {problem} in this folder.", advice, ExitCode.USAGE)
    return found[0]
