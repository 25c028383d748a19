"""Keep the traffic of all nodes of a machine within the owner's daily limits.

    0 ............................ work ends ........ offline ... limit

Transfers are reserved before they start, and must end below the first mark. The room after it is
for messages that release claims and reveal commitments. At the second mark every connection
closes; the rest covers the bytes in flight.

Under a limit, the stored count runs ahead of the true one, so a crash cannot reset any of it.

With ``wifi_only``, a mobile network allows no traffic at all. Peers would otherwise see one key
move between addresses.
"""

import logging
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import Code, Preferences
from p2pfleet.core.model.ids import Cid
from p2pfleet.core.rules.custody import SAMPLE_BYTES
from p2pfleet.core.rules.energy.messages import number
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.node import TrafficToday
from p2pfleet.ports.traffic import OverBudget, Progress, TrafficLimit
from p2pfleet.runtime.power.metering import local_day

log = logging.getLogger(__name__)

TRAFFIC_FILE: Final = "traffic.json"
MB: Final = 1_000_000
OVERHEAD: Final = 1.1
"""Wire bytes per payload byte: headers of full segments, an acknowledgement for each, and TLS."""
REQUEST_BYTES: Final = 2_000
PROMISE_MS: Final = 60_000
GRACE_BYTES: Final = 64_000
GRACE_MS: Final = 3_000
"""After a limit is set below the count, the node may stay this long to release its claims."""
LOOK_S: Final = 30.0
OFFLINE_LOOK_S: Final = 1.0
SAVE_MS: Final = 300_000


class DayCount(msgspec.Struct, frozen=True):
    """The bytes of a local ``day`` (since 1970): all, and those on a metered or unknown network."""

    day: int = 0
    all_bytes: int = 0
    metered_bytes: int = 0

    def plus(self, count: int, metered: bool) -> DayCount:
        """Return the counts after ``count`` more bytes."""
        return DayCount(
            self.day, self.all_bytes + count, self.metered_bytes + (count if metered else 0)
        )


class CountStore(Protocol):
    """Stores the count durably. Both methods block, and raise :class:`P2pfleetError`."""

    def load(self) -> DayCount: ...

    def save(self, value: DayCount) -> None: ...


class _Cap(NamedTuple):
    code: Code
    setting: str
    limit: float
    used: int

    @property
    def margin(self) -> float:
        return min(max(self.limit / 10, 0.3 * MB), 30 * MB)

    @property
    def for_work(self) -> float:
        return self.limit - self.margin - self.used

    @property
    def until_offline(self) -> float:
        return self.limit - self.margin / 2 - self.used


class TrafficBudget:
    """The day's traffic of a machine. Thread-safe; :meth:`run` must be running.

    ``total_bytes`` counts from the start of the process. ``route_is_mobile`` says whether the
    current route may be a mobile one; without it, the machine stays online on a mobile network.

    Raises:
        P2pfleetError: The stored count is damaged.
    """

    def __init__(
        self,
        store: CountStore,
        clock: Clock,
        preferences: Preferences,
        route_is_mobile: Callable[[], bool] | None = None,
    ) -> None:
        self._route_is_mobile = route_is_mobile
        self._wifi_only, self._on_wifi = preferences.wifi_only, True
        self.total_bytes = 0
        self._store = store
        self._clock = clock
        self._lock = threading.RLock()
        self._count = self._saved = store.load()
        self._saved_at = clock.monotonic_ms()
        self._limits = preferences.daily_mb, preferences.metered_daily_mb
        self._metered = True
        self._reserved = 0
        self._promised: dict[Cid, tuple[int, int]] = {}
        self._promised_bytes = 0
        self._grace = (0, 0)  # until this time, and this many total bytes
        self._token: trio.lowlevel.TrioToken | None = None
        self._changed = trio.Event()
        self.spent: Code | None = None
        """The limit that leaves no room for work."""
        self.offline = False
        self._review()

    @property
    def limited(self) -> bool:
        """Whether the owner has set a limit."""
        return self._limits != (None, None)

    @property
    def on_mobile(self) -> bool:
        """Whether the machine is offline because it was last seen on a mobile network."""
        return self._wifi_only and not self._on_wifi and self._route_is_mobile is not None

    def may_connect(self) -> bool:
        """See the port. The sensor lags, and a single handshake would show the node's key."""
        is_mobile = self._wifi_only and self._route_is_mobile and self._route_is_mobile()
        return not (self.offline or is_mobile)

    def for_node(self, publishing: Callable[[], bool]) -> TrafficLimit:
        """Return the view of a node, which is counted but not held back while ``publishing``."""
        return _NodeTraffic(self, publishing)

    def follow(
        self, preferences: Preferences, metered: bool | None, on_wifi: bool | None = None
    ) -> None:
        """Adopt the owner's limits and the kind of network.

        An unknown network counts as metered, and as mobile if the last known one was.
        """
        limits = preferences.daily_mb, preferences.metered_daily_mb
        with self._lock:
            if limits != self._limits and not self.offline:
                until = self._clock.monotonic_ms() + GRACE_MS
                self._grace = until, self.total_bytes + GRACE_BYTES
                self._notify()
            self._limits, self._metered = limits, metered is not False
            self._wifi_only = preferences.wifi_only
            self._on_wifi = self._on_wifi if on_wifi is None else on_wifi
            self._review()

    def view(self) -> TrafficToday:
        """Return ``traffic_today`` of the node's status."""
        with self._lock:
            self._review()
            return {
                "used_mb": round(self._count.all_bytes / MB, 2),
                "limit_mb": self._limits[0],
                "offline": self.offline,
                "mobile": self.on_mobile,
            }

    async def changed(self) -> None:
        """Wait until :attr:`spent` or :attr:`offline` may have changed."""
        await self._changed.wait()

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Notice midnight and save the count, until cancelled. Saves the exact count at the end."""
        self._token = trio.lowlevel.current_trio_token()
        task_status.started()
        try:
            while True:
                soon = self._clock.monotonic_ms() < self._grace[0]
                with trio.move_on_after(OFFLINE_LOOK_S if soon else LOOK_S):
                    await self.changed()
                await trio.to_thread.run_sync(self._look)
        finally:
            with self._lock:
                self._token = None
                self._save(self._count)

    def _look(self) -> None:
        with self._lock:
            self._review()
            if self._clock.monotonic_ms() - self._saved_at >= SAVE_MS:
                self._save(self._ahead())

    # ---- counting and reserving; see the port -------------------------------------------------

    def count(self, wire_bytes: int) -> None:
        """Count bytes that have moved or are about to."""
        with self._lock:
            self.total_bytes += wire_bytes
            self._count = self._count.plus(wire_bytes, self._metered)
            if self.limited:
                self._review()

    def check(self, length: int, small: bool = False) -> None:
        """Raise :class:`OverBudget` unless there is room. ``small`` may use that for messages."""
        with self._lock:
            self._expire_promises()
            for cap in self._caps():
                room = cap.until_offline if small else cap.for_work
                room -= self._reserved + self._promised_bytes
                if _on_wire(length) > room:
                    raise OverBudget(
                        f"it needs {number(_on_wire(length) / MB)} MB of traffic, and "
                        f"{number(max(0, room) / MB)} MB are left for transfers today "
                        f"({cap.setting} = {number(cap.limit / MB)})",
                        length,
                    )

    @contextmanager
    def reserve(self, length: int, served: Cid | None) -> Iterator[Progress]:
        """Set room aside during a block. Raises :class:`OverBudget`."""
        left = _on_wire(length)

        def progress(moved: int) -> None:
            nonlocal left
            with self._lock:
                done = min(left, round(moved * OVERHEAD))
                left -= done
                self._reserved -= done

        with self._lock:
            if served is None or not self._redeem(served, length):
                # A keeper that left a storage challenge unanswered would be taken for a liar.
                self.check(length, small=served is not None and length <= SAMPLE_BYTES)
            self._reserved += left
            self._review()
        try:
            yield progress
        finally:
            progress(left)

    def promise(self, outputs: Mapping[Cid, int]) -> None:
        """Keep room for a while to serve outputs. Raises :class:`OverBudget`."""
        with self._lock:
            if not self._caps():
                return
            fresh = {cid: length for cid, length in outputs.items() if cid not in self._promised}
            self.check(sum(fresh.values()))
            until = self._clock.monotonic_ms() + PROMISE_MS
            for cid, length in fresh.items():
                self._promised[cid] = until, round(length * OVERHEAD)
                self._promised_bytes += self._promised[cid][1]

    def _redeem(self, cid: Cid, length: int) -> bool:
        """Take a transfer out of a promise; return whether that covers it."""
        until, left = self._promised.get(cid, (0, 0))
        wanted = int(length * OVERHEAD) - 1
        if not 0 <= wanted <= left or not left:
            return False
        self._promised[cid] = until, left - wanted
        self._promised_bytes -= wanted
        return True

    def _expire_promises(self) -> None:
        now = self._clock.monotonic_ms()
        while self._promised and self._promised[first := next(iter(self._promised))][0] <= now:
            self._promised_bytes -= self._promised.pop(first)[1]

    # ---- the state (under the lock) -----------------------------------------------------------

    def _caps(self) -> list[_Cap]:
        daily, metered = self._limits
        caps = []
        if daily is not None:
            caps.append(_Cap("daily_mb", "daily_mb", daily * MB, self._count.all_bytes))
        if metered is not None and self._metered:
            used = self._count.metered_bytes
            caps.append(_Cap("metered_mb", "metered_daily_mb", metered * MB, used))
        return caps

    def _review(self) -> None:
        """Start a new day, save ahead of the count, and update ``spent`` and ``offline``."""
        day = local_day(self._clock.wall_ms())
        if day > self._count.day:
            self._count = DayCount(day)
        elif day < self._count.day - 1:  # the clock had been wrong by days
            self._count = msgspec.structs.replace(self._count, day=day)
        caps = self._caps()
        due = self._count.plus(self._reserved, self._metered)
        saved = self._saved
        behind = due.all_bytes > saved.all_bytes or due.metered_bytes > saved.metered_bytes
        if caps and (behind or due.day != saved.day):
            self._save(self._ahead())
        until, most = self._grace
        grace = self.total_bytes < most and self._clock.monotonic_ms() < until
        spent = next((cap.code for cap in caps if cap.for_work <= 0), None)
        offline = self.on_mobile or (not grace and any(cap.until_offline <= 0 for cap in caps))
        if (spent, offline) != (self.spent, self.offline):
            self.spent, self.offline = spent, offline
            self._notify()

    def _ahead(self) -> DayCount:
        """Return the count to store: with the reservations and a hundredth of the limit."""
        step = min((cap.limit / 100 for cap in self._caps()), default=0)
        return self._count.plus(self._reserved + math.ceil(step), self._metered)

    def _save(self, count: DayCount) -> None:
        changed, self._saved = count != self._saved, count
        self._saved_at = self._clock.monotonic_ms()
        try:
            if changed:
                self._store.save(count)
        except P2pfleetError as error:
            log.warning("cannot save today's traffic count: %s", error)

    def _notify(self) -> None:
        if self._token is not None:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._wake)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


class _NodeTraffic(TrafficLimit):
    def __init__(self, budget: TrafficBudget, publishing: Callable[[], bool]) -> None:
        self._budget = budget
        self._publishing = publishing

    @property
    def offline(self) -> bool:
        return self._budget.offline and not self._publishing()

    def may_connect(self) -> bool:
        return self._budget.may_connect() or self._publishing()

    async def changed(self) -> None:
        # Nothing signals that an own job begins or ends.
        with trio.move_on_after(OFFLINE_LOOK_S if self._budget.offline else math.inf):
            await self._budget.changed()

    def count(self, wire_bytes: int) -> None:
        self._budget.count(wire_bytes)

    def check(self, length: int) -> None:
        if self._limited():
            self._budget.check(length)

    def reserve(self, length: int, served: Cid | None = None) -> AbstractContextManager[Progress]:
        return self._budget.reserve(length, served) if self._limited() else super().reserve(length)

    def promise(self, outputs: Mapping[Cid, int]) -> None:
        if self._limited():
            self._budget.promise(outputs)

    def _limited(self) -> bool:
        return self._budget.limited and not self._publishing()


def _on_wire(length: int) -> int:
    return round(length * OVERHEAD) + REQUEST_BYTES
