"""Look up the records of earlier tasks without a node."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from p2pfleet.publishing.records.job_note import SUBMITTED
from p2pfleet.publishing.records.task_record import Record, stored_records
from p2pfleet.publishing.records.usage import RowFolder


class EarlierTasks:
    """The tasks of ``data_dir`` and of the ``others`` whose rows it may reuse."""

    def __init__(self, data_dir: Path, others: Sequence[RowFolder]) -> None:
        self._folders = [data_dir, *(one.path for one in others)]
        self._own = [one.origin for one in stored_records(data_dir / SUBMITTED)]

    def has_model(self, model: str) -> bool:
        """Whether a task of the data folder had this ``Origin.model`` when this was created."""
        return any(origin.model == model for origin in self._own)

    def has_input(self, paths: str) -> bool:
        """Whether such a task has read the files with the hash ``paths``."""
        return bool(paths) and any(origin.paths == paths for origin in self._own)

    def nearest_mark(self, paths: str, model: str, key: str) -> str:
        """Return the latest value of a ``resume_mark`` of the tasks of ``model``.

        Tasks with the input ``paths`` or the mark's ``key`` go first, then the data folder's.
        """
        found = [(False, False, "")]
        for folder, record in self._with_model(model):
            word, _, value = record.origin.mark.partition(" ")
            if value:
                is_same = word == key or record.origin.paths == paths != ""
                found.append((is_same, folder == self._folders[0], value))
        return max(found)[2]

    def limits_in_keys(self, model: str) -> list[int]:
        """Return the ``Record.limits_in_keys`` of all tasks of ``model``."""
        found = set[int]()
        for folder, record in self._with_model(model):
            found |= record.limits_in_keys(folder / SUBMITTED)
        return sorted(found)

    def _with_model(self, model: str) -> Iterator[tuple[Path, Record]]:
        for folder in self._folders:
            with suppress(OSError):
                records = stored_records(folder / SUBMITTED)
                yield from ((folder, one) for one in records if one.origin.model == model)
