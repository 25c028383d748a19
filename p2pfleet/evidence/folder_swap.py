"""Put new results into a results folder in place of earlier ones, never mixed with them."""

import hashlib
import os
import secrets
import shutil
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence.folder import STAGING, clear_staging
from p2pfleet.evidence.reader import read_report
from p2pfleet.evidence.writer import OWN_NAMES, REPORT, RETRY
from p2pfleet.publishing.records.output_names import job_name
from p2pfleet.system.files import replace, sync_folder
from p2pfleet.tables.outputs.output_guard import Kept, OutputGuard, kept_path

_OF_FILE_MANAGERS = (".DS_Store", "Thumbs.db")


@contextmanager
def swapping(folder: Path, guard: OutputGuard) -> Iterator[Path]:
    """Yield a hidden folder whose results replace those in ``folder`` after the block.

    Other entries of ``folder`` stay. The report leaves first and arrives last, so an interrupted
    swap never looks complete. Raises :class:`P2pfleetError`.
    """
    folder = folder.resolve()
    new = folder / f"{STAGING}{secrets.token_hex(4)}"
    old = new / "old"
    try:
        old.mkdir(parents=True)
        try:
            yield new
        except BaseException:
            shutil.rmtree(new, ignore_errors=True)
            raise
        if not old.is_dir():
            raise OSError("another command has written results there meanwhile")
        if earlier := _entries(folder):
            reason = guard.reason(folder, _fingerprint(folder, earlier))
            if reason := reason or ("other_job" if job_name(folder) != job_name(new) else ""):
                (old := kept_path(folder)).mkdir()
                guard.tell(Kept(folder, old, reason))
            for name in earlier:
                shutil.move(folder / name, old / name)  # the folder may be a mount point
        for name in reversed(names := _entries(new)):
            replace(new / name, folder / name)
        sync_folder(folder)
        guard.remember(folder, _fingerprint(folder, names))
    except OSError as error:
        raise P2pfleetError(
            f"results cannot be written to {folder}: {error.strerror or error}.",
            "Fix that or choose another folder, then fetch the results again.",
        ) from error
    clear_staging(folder)


def carry_removed_retry(
    folder: Path, new: Path, jobs: Sequence[str], parts: Sequence[str] = ()
) -> None:
    """Copy a retry that only ``folder`` still has. ``jobs`` are a job and its stored retries.

    A retry that has become one of the job's ``parts`` numbers the items in an outdated way.
    """
    first = read_report(folder / RETRY).fields.get("job")
    if isinstance(first, dict) and first.get("id") in parts:
        return
    inner = Path(*[RETRY] * len(jobs))
    retried = read_report(folder / inner).fields.get("retry_of")
    if isinstance(retried, dict) and retried.get("job") in (jobs[0], jobs[-1]):
        shutil.copytree(folder / inner, new / inner)


def items_with_outputs(folder: Path, count: int) -> list[bool]:
    """Return whether each of ``count`` items has an output in the results ``folder``.

    The retries are those of the folder, which may have one that the node has removed.
    """
    done = [False] * count
    items: Sequence[int] = range(count)
    last = ""
    while True:
        for output in (folder / "outputs").glob("[0-9]*.npz"):
            done[items[int(output.stem)]] = True
        report = read_report(folder := folder / RETRY).fields
        if not (retried := report.get("retry_of")):
            return done
        units = retried["units"]
        items = [items[unit] for unit in units] if retried["job"] == last else units
        last = report["job"]["id"]


def _entries(folder: Path) -> list[str]:
    return [name for name in dict.fromkeys((REPORT, *OWN_NAMES)) if os.path.lexists(folder / name)]


def _fingerprint(folder: Path, names: Iterable[str]) -> str:
    """Hash the names, sizes and times of the files. Reading a million would take too long."""
    digest, pending = hashlib.sha256(), [str(folder / name) for name in names]
    while pending:
        status = os.lstat(path := pending.pop())
        if stat.S_ISDIR(status.st_mode):
            inside = sorted(os.listdir(path))
            pending += (os.path.join(path, one) for one in inside if one not in _OF_FILE_MANAGERS)
        else:
            digest.update(os.fsencode(f"{path}\0{status.st_size} {status.st_mtime_ns}\0"))
    return digest.hexdigest()
