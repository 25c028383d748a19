"""Hold a job's row index in the notes folder until the job has an id."""

import secrets
import shutil
from pathlib import Path
from typing import Final

from p2pfleet.durable_file import make_folder, os_errors_explained, sync_folder
from p2pfleet.publishing.records.input_files import check_file
from p2pfleet.system.files import replace, sync_file

_STAGED: Final = ".rows.staged"


class StagedRows:
    """The row index of one request. Its methods block.

    Attributes:
        path: Where the index is written. There is no file if the inputs have no rows.
    """

    def __init__(self, notes: Path) -> None:
        self.path = notes / f"{secrets.token_hex(16)}{_STAGED}"

    def begin(self, given: str | None) -> None:
        """Make the folder, and copy the index that the client has ``given``, if any.

        Raises:
            P2pfleetError: The index cannot be read, or the copy cannot be written.
        """
        with os_errors_explained(self.path.parent):
            make_folder(self.path.parent)
            if given is None:
                return
            check_file(Path(given), "the row index")
            self.path.touch(mode=0o600)
            with Path(given).open("rb") as source, self.path.open("wb") as copy:
                shutil.copyfileobj(source, copy)
                copy.flush()
                sync_file(copy.fileno())

    def keep(self, place: Path) -> None:
        """Move the index durably to ``place``, if there is one."""
        with os_errors_explained(place):
            if self.path.exists():
                replace(self.path, place)
                sync_folder(place.parent)

    def discard(self) -> None:
        """Delete the index unless it was kept."""
        with os_errors_explained(self.path):
            self.path.unlink(missing_ok=True)


def discard_staged(notes: Path) -> None:
    """Delete the staged indexes, whole or partial, that a killed node left in ``notes``."""
    with os_errors_explained(notes):
        for path in notes.glob(f"*{_STAGED}*"):
            path.unlink(missing_ok=True)
