"""A car's broker and its recorded day."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from p2pfleet.adapters.telemetry.recorded_lines import Moment, encoded, moments
from p2pfleet.resources import resource_path
from tests.adapters.telemetry.devices import Device
from tests.adapters.telemetry.heard import Publisher
from tests.adapters.telemetry.mosquitto import Mosquitto, find, password_line
from tests.debian import NoProgram

CAR = """
[energy]
only_parked = true
pause_on_drive = true
pause_on_user_present = true
dwell_s = 0

[[telemetry]]
kind = "mqtt"
profile = "teslamate"
car = "1"
port = %d
"""


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Mosquitto]:
    try:
        find()
    except NoProgram as error:
        pytest.skip(str(error))
    broker = Mosquitto(tmp_path)
    broker.start()
    yield broker
    broker.stop()


LOGIN = ("joe", " rty!@#$%^&*()_+=-/ÅÄÖ\"'\\ ")
"""The password has the characters that users of other MQTT clients reported as lost."""


def locked_broker(folder: Path, *lines: str) -> Mosquitto:
    """Return a broker, not yet started, that admits only ``LOGIN``."""
    folder.mkdir(exist_ok=True)
    (folder / "users").write_text(password_line(*LOGIN))
    return Mosquitto(folder, ("allow_anonymous false", f"password_file {folder / 'users'}", *lines))


def publishing(kind: type[Device], publisher: Publisher, root: str = "") -> Device:
    """Return a device that has reported once, below ``root`` if that is given."""
    device = kind(lambda topic, text, retain: publisher.publish(topic, text, retain=retain))
    device.root = root or device.root
    device.connect()
    device.tick()
    return device


@contextmanager
def reporting(device: Device) -> Iterator[None]:
    """Let a device run through five of its steps a second."""
    done = threading.Event()

    def run() -> None:
        while not done.wait(0.2):
            device.tick()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class Tesla:
    """What TeslaMate publishes of a car."""

    def __init__(self, port: int) -> None:
        self._publisher = Publisher(port)

    def say(self, **fields: str) -> None:
        for field, value in fields.items():
            self._publisher.publish(f"teslamate/cars/1/{field}", value, retain=field != "healthy")

    def parks(self) -> None:
        self.say(state="online", shift_state="P", is_user_present="false", healthy="true")

    def close(self) -> None:
        self._publisher.close()


@pytest.fixture
def tesla(broker: Mosquitto) -> Iterator[Tesla]:
    tesla = Tesla(broker.port)
    yield tesla
    tesla.close()


DAY = resource_path("testnet", "days", "commuter.jsonl")
T0 = 1_773_100_800_000
MINUTE = 60_000


class Turn(NamedTuple):
    """What has to be decided, and when: minutes since midnight."""

    minute: float
    action: str
    code: str


def turns(text: str) -> list[Turn]:
    rows = [line.split() for line in text.splitlines() if line]
    return [Turn(int(at[:2]) * 60 + int(at[3:]), action, code) for at, action, code in rows]


def part(path: Path, begin: str, end: str) -> Path:
    """The recorded day from ``begin`` to ``end``, with what was known before in its first line."""
    first_ms, last_ms = (T0 + round(turns(f"{at} - -")[0].minute) * MINUTE for at in (begin, end))
    kept: dict[str, Any] = {}
    first: Moment | None = None
    with path.open("wb") as file:
        for moment in moments([DAY]):
            if moment.utc_ms <= first_ms:
                kept |= moment.said
                first = first or moment
            elif moment.utc_ms <= last_ms:
                if first is not None:
                    begins = Moment(
                        utc_ms=first_ms, said=kept, alive=moment.alive, tariff=first.tariff
                    )
                    file.write(encoded(begins))
                    first = None
                file.write(encoded(moment))
    return path


PARKED = {
    "display_name": "Blue Thunder", "state": "online", "shift_state": "P", "sentry_mode": "false",
    "is_user_present": "false", "is_climate_on": "false", "inside_temp": "20.8",
    "outside_temp": "18.4", "est_battery_range_km": "372.5", "rated_battery_range_km": "401.63",
    "battery_level": "88", "usable_battery_level": "85", "plugged_in": "true",
    "charge_limit_soc": "90", "charger_power": "0", "latitude": "35.278131", "speed": "",
}  # fmt: skip
"""Topics of TeslaMate's MQTT documentation, mostly with its example values."""


def teslamate(folder: Path, stack: ExitStack) -> tuple[Tesla, int]:
    """Start a broker on loopback with a parked car and its heartbeat. Also return its port."""
    broker, ended = Mosquitto(folder), threading.Event()
    broker.start()
    stack.callback(broker.stop)
    car, heart = Tesla(broker.port), Tesla(broker.port)
    car.say(**PARKED)

    def beat() -> None:
        while not ended.wait(2):
            heart.say(healthy="true")

    thread = threading.Thread(target=beat)
    thread.start()
    for step in (car.close, heart.close, thread.join, ended.set):
        stack.callback(step)
    return car, broker.port
