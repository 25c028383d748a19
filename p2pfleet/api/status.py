"""Show the progress and the notes of a Python call."""

from __future__ import annotations

import logging
import sys
import time

from p2pfleet.evidence.row_text import ROW

log = logging.getLogger("p2pfleet.api.tasks")

STATUS_EVERY_S = 1.0


class Status:
    """One line of progress on standard error. ``None`` shows it in terminals and notebooks.

    Attributes:
        noun: What the line calls a row.
    """

    def __init__(self, shown: bool | None) -> None:
        if shown is None:
            shown = "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())
        self.shown, self.noun = shown, ROW
        self._width = 0
        self._next = 0.0

    def update(self, text: str, *, now: bool = False) -> None:
        """Replace the line, at most once a second unless ``now``."""
        if self.shown and (now or time.monotonic() >= self._next):
            self._next = time.monotonic() + STATUS_EVERY_S
            _write(f"\r{text.ljust(self._width)}")
            self._width = len(text)

    def clear(self) -> None:
        """Erase the line."""
        if self._width:
            _write("\r" + " " * self._width + "\r")
            self._width = 0

    def note(self, text: str, *, plain: bool = True) -> None:
        """Log ``text``. If progress is shown, print a ``plain`` text on a line of its own."""
        log.info("%s", text)
        if self.shown and plain:
            self.clear()
            _write(f"note: {text}\n")


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()
