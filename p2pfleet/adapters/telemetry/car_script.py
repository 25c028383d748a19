"""The script of a testnet's car: its day, and the last order that it was given."""

from pathlib import Path
from typing import Final, Literal

import msgspec

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.energy import DAY_MINUTES

Place = Literal["parked", "driving", "away"]
"""``parked`` is at home, on the charger and its Wi-Fi. ``away`` is parked without either."""

RATE: Final = 60
DAY_RATE: Final = 600
"""A day lasts 144 seconds."""
DAWN_MINUTE: Final = 6 * 60
DRIVE_MINUTES: Final = 35
ABSENT_MINUTES: Final = 9 * 60
WIFI_RANGE_S: Final = 0.5
"""A car that leaves keeps its connections this long, as on a driveway. It releases its claims."""


class Script(msgspec.Struct, frozen=True):
    """Times are in seconds since 1970, since several processes compare them.

    Attributes:
        leaves_minute: The first departure of a car that follows a day, counted from the midnight
            before that day's dawn.
        began_s: When it was dawn. Until that is set, the day does not begin.
        order: Holds from ``ordered_s`` until the day's next departure or return.
    """

    leaves_minute: int | None = None
    began_s: float | None = None
    order: Place = "parked"
    ordered_s: float = 0.0

    @property
    def rate(self) -> int:
        """How many times as fast the car's time passes."""
        return RATE if self.leaves_minute is None else DAY_RATE


def first_departure(index: int) -> int:
    """Return ``leaves_minute`` of the ``index``-th car: 07:00, 08:40, 10:20, and so on."""
    return DAWN_MINUTE + 60 + 100 * index % (DAY_MINUTES - 60)


def minute_of(script: Script, now_s: float) -> float:
    """Return the day's time, in minutes since its first midnight."""
    passed_s = 0.0 if script.began_s is None else max(0.0, now_s - script.began_s)
    return DAWN_MINUTE + passed_s * DAY_RATE / 60


def place_at(script: Script, now_s: float) -> Place:
    """Return where the car is."""
    minute = minute_of(script, now_s)
    if script.leaves_minute is None or minute < script.leaves_minute:
        return script.order
    gone = (minute - script.leaves_minute) % DAY_MINUTES
    is_home = gone >= ABSENT_MINUTES
    changed_minute = minute - gone + (ABSENT_MINUTES if is_home else 0)
    if minute_of(script, script.ordered_s) > changed_minute:
        return script.order
    if is_home:
        return "parked"
    return "away" if DRIVE_MINUTES <= gone < ABSENT_MINUTES - DRIVE_MINUTES else "driving"


def load_script(file: Path) -> Script:
    """Read a script. Raises :class:`P2pfleetError`."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=Script)
    except (OSError, msgspec.MsgspecError) as error:
        raise P2pfleetError(
            f"the car's script {file} cannot be read: {error}.",
            "Stop the testnet and start it again; that writes the script anew.",
            ExitCode.DAMAGED,
        ) from error
