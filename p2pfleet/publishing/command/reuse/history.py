"""Remember which task last wrote an output, to say why the next one reuses little of it.

The records are in the cache folder, and hold only hashes of options. A missing one costs a note.
"""

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfleet.core.errors import P2pfleetError, option
from p2pfleet.core.model.ids import sha256
from p2pfleet.durable_file import make_folder, replace_file
from p2pfleet.publishing.records.earlier_keys import earlier_folders
from p2pfleet.publishing.records.job_note import SUBMITTED
from p2pfleet.publishing.records.task_record import Record
from p2pfleet.tables.outputs.output_guard import record_path

_IGNORED = ("column", "top", "min_score", "subtitles")
"""Options that only name the rows, or concern how outputs become columns."""
_OPTION_BYTES = 2**20


class Run(msgspec.Struct, frozen=True):
    """A run of a task.

    Attributes:
        folder: Its data folder, in the system's encoding.
        options: What :func:`hashed` returns.
        model: As in ``Origin``.
        rows: How many rows got a result.
    """

    kind: str
    folder: bytes
    options: dict[str, str]
    model: str = ""
    task: str = ""
    rows: int = 0

    @classmethod
    def last(cls, output: Path) -> Run | None:
        """Return the run that last wrote ``output``."""
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode(_path(output).read_bytes(), type=cls)
        return None

    def save(self, output: Path) -> None:
        """Record that it has written ``output``."""
        with suppress(OSError, P2pfleetError):
            make_folder(_path(output).parent)
            replace_file(_path(output), msgspec.json.encode(self))

    def difference(self, last: Run, searched: Collection[Path], sampled: bool) -> tuple[str, str]:
        """Return the cause for which it cannot use the rows of ``last``, and its wording."""
        folder = Path(os.fsdecode(last.folder))
        if last.kind != self.kind:
            return "task", f"that was the task {last.kind}"
        if names := [one for one, now in self.options.items() if last.options.get(one, now) != now]:
            *others, final = map(option, names)
            listed, verb = (
                (f"{', '.join(others)} and {final}", "have") if others else (final, "has")
            )
            return "options", f"{listed} {verb} changed since"
        if last.model != self.model:
            return "model", "the model or its settings have changed since"
        places = folder, *earlier_folders(folder)
        records = (Record.read(one / SUBMITTED, last.task) for one in places)
        if all(record is None or record.removed for record in records):
            return "deleted", "its stored results were removed, or deleted for their age or size"
        if folder not in searched:
            return "folder", f"its results are in {folder}, from which this run takes no rows"
        moved = ", or rows have moved: a sampled answer depends on its row's number" * sampled
        return "rows", f"the rows or the model's configuration files have changed since{moved}"


def hashed(options: Mapping[str, object]) -> dict[str, str]:
    """Hash each option's value, or the file that it names."""
    found = {}
    for name, value in options.items():
        data = ascii(_normalised(value)).encode()
        if isinstance(value, str | os.PathLike) and os.path.isfile(value):
            with suppress(OSError), open(value, "rb") as file:
                data = file.read(_OPTION_BYTES)
        if name not in _IGNORED:
            found[name] = sha256(data).hex()[:16]
    return found


def _normalised(value: object) -> object:
    """Give a value the same form whether a command or a Python call has passed it."""
    if isinstance(value, list | tuple):
        return ",".join(map(str, value)) or None
    return float(value) if isinstance(value, int) else value


def _path(output: Path) -> Path:
    return record_path(output).with_suffix(".run")
