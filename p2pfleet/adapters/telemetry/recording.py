"""Record telemetry for previews of other preferences: one file per day, kept for a week.

Only sensors, liveness, tariffs and departures are written, never source names, topics or locations.
The files stay on this machine.
"""

import errno
import logging
import os
import re
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import trio

from p2pfleet.adapters.telemetry.recorded_lines import (
    MAX_LINE_BYTES,
    Moment,
    Value,
    decoded,
    encoded,
)
from p2pfleet.core.model.energy import KINDS, Plan, Source, Stretch, Tariff
from p2pfleet.system.files import opened

_log = logging.getLogger(__name__)

FOLDER = "heard"
"""The subfolder of the data folder that holds the daily recordings."""
KEEP_DAYS = 7
MAX_BYTES = 50_000_000
FLUSH_S = 60.0
"""Seldom, for this goes on for ever, perhaps on a memory card."""
TOGETHER_MS = 1000
"""Readings within this time share one line, unless a sensor's value changes."""
MAX_WAITING = 4096
_DAY_MS = 86_400_000
_TARIFF_AHEAD_MS = 2 * _DAY_MS
_MAX_STRETCHES = 400
_DAY = re.compile(r"\d{4}-\d{2}-\d{2}\.jsonl")


def recorded_days(folder: Path) -> list[Path]:
    """The days that a folder holds, the oldest first."""
    try:
        return sorted(path for path in folder.iterdir() if _DAY.fullmatch(path.name))
    except OSError:
        return []


def forget_days(folder: Path) -> None:
    """Remove all recorded days of a folder. Logs what cannot be removed."""
    try:
        for day in recorded_days(folder):
            day.unlink(missing_ok=True)
    except OSError as error:
        _log.warning("recorded days cannot be removed: %s", error.strerror)


class Recording:
    """A :class:`Listener` that writes down what it is told.

    ``wall_ms`` is the wall clock, ``keep_days`` how many files are left at the most. ``run``
    writes what has gathered; a day ends by UTC.
    """

    def __init__(
        self, folder: Path, wall_ms: Callable[[], int], keep_days: int = KEEP_DAYS
    ) -> None:
        self._keep_days = keep_days
        self._folder = folder
        self._wall_ms = wall_ms
        self._open: Moment | None = None
        self._waiting: list[Moment] = []
        self._last_ms = 0
        self._latest: dict[str, Value] = {}
        self._tariff = Tariff()
        self._plan: Plan | None = None

    def say(self, name: str, value: float | bool | None, *, fresh: bool = True) -> None:
        """Note what a sensor says."""
        if name not in KINDS:
            return
        if value is not None and isinstance(value, bool) != name.startswith("is_"):
            value = None
        if isinstance(value, float) and not abs(value) < float("inf"):
            value = None
        value = round(value, 6) if isinstance(value, float) else value
        moment = self._moment(name, value, fresh)
        (moment.said if fresh else moment.kept)[name] = value
        self._latest[name] = value

    def alive(self, source: Source) -> None:
        """Note that a source lives."""
        moment = self._moment()
        if source not in moment.alive:
            self._open = msgspec.structs.replace(moment, alive=(*moment.alive, source))

    def tariff(self, tariff: Tariff) -> None:
        """Note the tariff of the next two days, if that has changed."""
        now_ms = self._wall_ms()
        near = Tariff(_near(tariff.price, now_ms), _near(tariff.carbon, now_ms))
        if near != self._tariff:
            self._tariff = near
            self._open = msgspec.structs.replace(self._moment(), tariff=near)

    def plan(self, plan: Plan | None) -> None:
        """Note the next trip."""
        self._plan = plan
        self._open = msgspec.structs.replace(self._moment(), plan=plan)

    def _moment(self, name: str = "", value: Value = None, fresh: bool = True) -> Moment:
        """The line that is being gathered, or a new one."""
        now_ms, moment, changed = self._wall_ms(), self._open, False
        if moment is not None:
            held = moment.said if fresh else moment.kept
            changed = name in held and held[name] != value
            if not changed and abs(now_ms - moment.utc_ms) < TOGETHER_MS:
                return moment
            if len(self._waiting) < MAX_WAITING:
                self._waiting.append(moment)
        # A clock that was set back must not put the file out of order.
        # A changed value gets a later time, or a preview would keep the more cautious of the two.
        before_ms, self._last_ms = self._last_ms, max(self._last_ms + changed, now_ms)
        self._open = Moment(utc_ms=self._last_ms, said={}, kept={})
        if self._latest and before_ms // _DAY_MS != self._last_ms // _DAY_MS:
            # Many sources speak only of changes; each day's file has to stand alone.
            self._open = msgspec.structs.replace(
                self._open, kept=dict(self._latest), tariff=self._tariff, plan=self._plan
            )
        return self._open

    async def run(self) -> None:
        """Write what has gathered every few seconds, and the rest when it is cancelled."""
        await trio.to_thread.run_sync(self._prepare)
        try:
            while True:
                await trio.sleep(FLUSH_S)
                await trio.to_thread.run_sync(self._write, self._taken())
        finally:
            if self._open is not None:
                self._waiting.append(self._open)
                self._open = None
            with trio.CancelScope(shield=True), trio.move_on_after(2):
                await trio.to_thread.run_sync(self._write, self._taken())

    def _taken(self) -> list[Moment]:
        taken, self._waiting = self._waiting, []
        return taken

    # ---- in a thread -------------------------------------------------------------------------

    def _prepare(self) -> None:
        """What a kill left half written is cut off, so that the next line is one of its own."""
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            for path in recorded_days(self._folder)[-1:]:
                self._last_ms = max(self._last_ms, _mended(path))
        except OSError as error:
            _log.warning("telemetry cannot be recorded: %s", error.strerror)

    def _write(self, moments: list[Moment]) -> None:
        days: dict[str, list[bytes]] = {}
        for moment in moments:
            line = encoded(moment)
            if len(line) <= MAX_LINE_BYTES:
                day = f"{datetime.fromtimestamp(moment.utc_ms / 1000, UTC):%Y-%m-%d}.jsonl"
                days.setdefault(day, []).append(line)
        try:
            for day, lines in days.items():
                self._append(self._folder / day, b"".join(lines))
        except OSError as error:
            _log.warning("telemetry cannot be recorded: %s", error.strerror)

    def _append(self, path: Path, content: bytes) -> None:
        if not path.exists():
            days = recorded_days(self._folder)
            for old in days[: max(0, len(days) - self._keep_days + 1)]:
                old.unlink(missing_ok=True)
        days = [one for one in recorded_days(self._folder) if one != path]
        total = sum(one.stat().st_size for one in days) + len(content)
        total += path.stat().st_size if path.exists() else 0
        while total > MAX_BYTES and days:
            total -= days[0].stat().st_size
            days.pop(0).unlink(missing_ok=True)
        if total > MAX_BYTES:
            return
        if path.is_symlink():
            raise OSError(errno.ELOOP, f"{path.name} is a link")
        with opened(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) as descriptor:
            size = os.fstat(descriptor).st_size
            # Whole lines or none: a disk that is full takes a part.
            if os.write(descriptor, content) != len(content):
                os.ftruncate(descriptor, size)


def _near(stretches: tuple[Stretch, ...], now_ms: int) -> tuple[Stretch, ...]:
    until_ms = now_ms + _TARIFF_AHEAD_MS
    near = [one for one in stretches if one.end_ms > now_ms and one.start_ms < until_ms]
    return tuple(
        Stretch(one.start_ms, one.end_ms, round(one.value, 6)) for one in near[:_MAX_STRETCHES]
    )


def _mended(path: Path) -> int:
    """Cut off what is no whole line at the end of a file; the time of its last line, or 0."""
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        start = max(0, size - 2 * MAX_LINE_BYTES)
        file.seek(start)
        end = file.read()
        whole = end.rfind(b"\n") + 1
        if whole < len(end):
            file.truncate(start + whole)
        try:
            return decoded(end[:whole].splitlines()[-1]).utc_ms if whole else 0
        except ValueError:
            return 0
