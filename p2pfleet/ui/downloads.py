"""Prepare a job's results or report as a file that the browser then fetches once."""

import secrets
import shutil
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import usage_error
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.ports.replies.jobs import JOB
from p2pfleet.ui.reader import NodeReader

KINDS: Final = ("csv", "parquet", "npz", "zip", "html")
WAITING_MAX: Final = 4


class Downloads:
    """The files that wait to be fetched, each in a scratch folder of its node."""

    def __init__(self) -> None:
        self._waiting: dict[str, tuple[Path, ExitStack]] = {}
        self._lock = threading.Lock()

    def prepare(self, reader: NodeReader, job_id: str, kind: str) -> str:
        """Write the file and return its key. Blocks; raises :class:`P2pfleetError`."""
        if kind not in KINDS:
            raise usage_error(
                f"{kind[:40]!r} is not a download format.", f"Choose from {', '.join(KINDS)}."
            )
        job = JOB.call_sync(reader, job=job_id)["id"]
        with ExitStack() as cleanup:
            scratch = cleanup.enter_context(scratch_folder(reader.folder))
            path = _write(reader, job, kind, scratch / f"job-{job[:12]}")
            key = secrets.token_urlsafe(12)
            with self._lock:
                self._waiting[key] = path, cleanup.pop_all()
                while len(self._waiting) > WAITING_MAX:
                    self._waiting.pop(next(iter(self._waiting)))[1].close()
        return key

    def take(self, key: str) -> tuple[Path, ExitStack] | None:
        """Return the file of ``key``, and what deletes it when closed."""
        with self._lock:
            return self._waiting.pop(key, None)

    def close(self) -> None:
        """Delete the files that were never fetched."""
        with self._lock:
            while self._waiting:
                self._waiting.popitem()[1][1].close()


def _write(reader: NodeReader, job: str, kind: str, folder: Path) -> Path:
    from p2pfleet.publishing.command.job_report import page_of_job
    from p2pfleet.publishing.command.single_file import JobResults
    from p2pfleet.tables.outputs.output_guard import OutputGuard

    path = folder.with_suffix(f".{kind}")
    results = JobResults(reader, reader.folder, job)
    if kind == "html":
        path.write_bytes(page_of_job(reader, reader.folder, job, folder).encode())
    elif kind == "zip":  # a task's table lies beside its results folder
        results.guard = OutputGuard(temporary=True)
        results.save(folder / folder.name, None, partial(scratch_folder, reader.folder))
        shutil.make_archive(str(folder), "zip", folder)
    else:
        results.write(path, kind)
    return path
