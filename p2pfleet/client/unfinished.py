"""Look up a data folder's earlier tasks without a node."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfleet.adapters.store.pack_index import spare_owners
from p2pfleet.adapters.store.sqlite_store import active_own_jobs
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.group import unit_names
from p2pfleet.jobs.job_note import SUBMITTED, JobNote
from p2pfleet.jobs.task_record import Origin, stored_records
from p2pfleet.tables.inputs.row_index import read_row_index, row_index_path
from p2pfleet.tasks.builder import SAME_INPUT


def nearest_mark(folders: Sequence[Path], paths: str, model: str, key: str) -> str:
    """Return the latest value of a ``resume_mark`` of the tasks of ``model`` in ``folders``.

    Tasks with the input ``paths`` or the mark's ``key`` go first, then those of the first folder.
    """
    found = [(False, False, "")]
    for folder in folders:
        with suppress(OSError):
            for origin in (one.origin for one in stored_records(folder / SUBMITTED)):
                word, _, value = origin.mark.partition(" ")
                if value and origin.model == model:
                    same = word == key or origin.paths == paths != ""
                    found.append((same, folder == folders[0], value))
    return max(found)[2]


def keyed_limits(folders: Sequence[Path], model: str) -> list[int]:
    """Return the token limits of the answers of ``model`` that release 0.5.0 has kept."""
    found = set[int]()
    for notes in (folder / SUBMITTED for folder in folders):
        with suppress(OSError):
            for one in stored_records(notes):
                if one.origin.model == model and not (one.origin.any_limit or one.removed):
                    asked = (JobNote.read(notes, part.job).request for part in one.parts)
                    found.update(each["decoding"][0] for each in asked if each.get("decoding"))
    return sorted(found)


class EarlierTasks:
    """What ``data_dir`` held when this was created.

    The jobs of the releases up to 0.4.0 have no row keys. Only exactly the same units resume one.
    """

    def __init__(self, data_dir: Path) -> None:
        self._data_dir, store = data_dir, data_dir / "node.sqlite"
        self._records = list(stored_records(data_dir / SUBMITTED))
        self._active = [job.hex() for job in active_own_jobs(store)]
        keyed = {part.id for one in self._records if one.has_keys for part in one.parts}
        if jobs := set(active_own_jobs(store, "completed")) - keyed:
            jobs -= spare_owners(data_dir / "packs" / "packs.sqlite")
        jobs |= set(active_own_jobs(store)) - keyed
        self._keyless = [one.hex() for one in jobs if row_index_path(data_dir, one.hex()).exists()]

    def first_unit_names(self) -> set[str]:
        """Return the name of the first unit of each unfinished job."""
        return {names[0] for job in self._active if (names := unit_names(self._data_dir, job))}

    def resume_marks(self, paths: str) -> set[str]:
        """Return each task's ``resume_mark``. Those with the input ``paths`` count as the same."""
        marks = set()
        for job in self._keyless:
            with suppress(P2pfleetError, StopIteration):
                about = next(read_row_index(row_index_path(self._data_dir, job))).task or {}
                marks.add(about.get("resume_mark", ""))
        for origin in (one.origin for one in self._records if one.origin.mark and not one.removed):
            key, _, value = origin.mark.partition(" ")
            marks.add(f"{SAME_INPUT if paths and origin.paths == paths else key} {value}")
        return marks - {""}

    def has_model(self, model: str) -> bool:
        """Whether any has the ``Origin.model``, and so may have rows to reuse."""
        return any(one.origin.model == model for one in self._records)

    def has_input(self, paths: str) -> bool:
        """Whether any has read the files with the hash ``paths``."""
        return bool(paths) and any(one.origin.paths == paths for one in self._records)

    def may_resume_keyless(self, name: str, source: str, origin: Origin) -> bool:
        """Whether a task may be one that a release began, and that no run has replaced since."""
        same = [one for one in self._records if one.name == name]
        if any(
            one.has_keys and (one.origin.model, one.origin.paths) == (origin.model, origin.paths)
            for one in same
            if one.origin.limit == origin.limit and (origin.paths or one.source == source)
        ):
            return False
        cut = (one for one in same if one.source == source and not one.has_keys)
        return any(one.is_resumable() for one in cut) or self.has_longer_job(name, 0)

    def has_longer_job(self, name: str, items: int) -> bool:
        """Whether a job ``name`` without keys has more than ``items``, and can be resumed."""
        return any(
            JobNote.read(self._data_dir / SUBMITTED, job).request.get("name") == name
            and len(unit_names(self._data_dir, job)) > items
            for job in self._keyless
        )
