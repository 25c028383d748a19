"""Filter sensor readings down to those that are recent and plausible."""

from collections.abc import Sequence

from p2pfleet.core.model.energy import KINDS, Flag, Reading, Sensors
from p2pfleet.core.model.ids import Millis

AHEAD_MS = 1_000
"""A reading further in the future than this comes from a wrong clock."""


_NEVER = Millis(-(2**128))


class Readings:
    """A view of the sensors at one time. ``stale_at`` is when the first value read goes stale."""

    __slots__ = ("_alive", "_believed", "_latest", "_now", "_stale_ms", "sensors", "stale_at")

    def __init__(self, sensors: Sensors, stale_ms: int, now: Millis) -> None:
        self.sensors = sensors
        self._stale_ms = stale_ms
        self._now = now
        self._latest = now + AHEAD_MS
        self._alive = {
            "car": self._alive_at(sensors.car_alive_at),
            "house": self._alive_at(sensors.house_alive_at),
            "machine": _NEVER,
        }
        self._believed: dict[str, float | None] = {}
        self.stale_at: int | None = None

    def _alive_at(self, at: Millis | None) -> Millis:
        return _NEVER if at is None or at > self._latest else at

    def number(self, name: str) -> float | None:
        """Return a sensor's value; ``None`` if it is unknown, stale or implausible."""
        believed = self._believed
        if name in believed:  # several limits read the same sensors
            return believed[name]
        believed[name] = None
        reading: Reading | None = getattr(self.sensors, name)
        if reading is None:
            return None
        value, at = reading.value, reading.at
        source, least, most, _ = KINDS[name]
        if value is None or not least <= value <= most or at > self._latest:
            return None
        alive = self._alive[source]
        stale_at = (at if at > alive else alive) + self._stale_ms
        if stale_at <= self._now:
            return None
        if self.stale_at is None or stale_at < self.stale_at:
            self.stale_at = stale_at
        believed[name] = value
        return value

    def flag(self, name: str) -> bool | None:
        """Return :meth:`number` as a boolean."""
        value = self.number(name)
        return None if value is None else bool(value)

    @property
    def consulted(self) -> frozenset[str]:
        """The sensors whose value has been asked for."""
        return frozenset(self._believed)

    def heard(self, name: str) -> bool:
        """Whether the sensor has ever reported, even if only "unknown"."""
        return getattr(self.sensors, name) is not None

    def silent_ms(self, names: Sequence[str]) -> int | None:
        """Return the age of the newest plausible value, counting heartbeats; ``None`` if none."""
        last: int | None = None
        for name in names:
            said: Reading | Flag | None = getattr(self.sensors, name)
            source, least, most, _ = KINDS[name]
            if said is None or said.value is None or not least <= said.value <= most:
                continue
            at = max(said.at, self._alive[source])
            last = at if last is None else max(last, at)
        return None if last is None else max(0, self._now - last)
