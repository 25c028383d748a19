"""Models of the five MQTT sources, written from their code (``nodes/vehicle/sources.md``).

Each model has the source's topics, retain flags and timing, with the settings that the docs ask
for. It starts with a parked car that charges.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, ClassVar

STEP_S = 30
Publish = Callable[[str, str, bool], None]


class Device:
    """``tick`` is called every ``STEP_S``. A sleeping car is plugged in and does not charge."""

    config: ClassVar[dict[str, str]]
    root: ClassVar[str]
    retains = True

    def __init__(self, publish: Publish) -> None:
        self._publish = publish
        self._sent: dict[str, str] = {}
        self.seconds = 0
        self.asleep = self.driving = False
        self.soc = 66.0

    @property
    def charging(self) -> bool:
        return not (self.asleep or self.driving)

    def connect(self) -> None:
        """The source starts, or starts again."""
        self._sent.clear()

    def tick(self) -> None:
        self.seconds += STEP_S
        self.soc = min(90.0, self.soc + 0.025 * self.charging)
        self.report()

    def report(self) -> None:
        raise NotImplementedError

    def send(self, values: dict[str, Any], *, changes: bool = False) -> None:
        for name, value in values.items():
            text = str(value).lower() if isinstance(value, bool) else str(value)
            if not changes or self._sent.get(name) != text:
                self._sent[name] = text
                self._publish(f"{self.root}/{name}", text, self.retains)


class TeslaMate(Device):
    config: ClassVar = {"profile": "teslamate"}
    root = "teslamate/cars/1"

    def __init__(self, publish: Publish) -> None:
        super().__init__(publish)
        self.state = ""

    def connect(self) -> None:
        super().connect()
        self.send({"healthy": ""})

    def report(self) -> None:
        if self.state == self._sent.get("state") == "suspended" and self.seconds % (21 * 60):
            return
        state = "driving" if self.driving else "asleep" if self.asleep else "charging"
        charging_state = "Disconnected" if self.driving else "Complete"
        values = {
            "state": self.state or state, "shift_state": "D" if self.driving else "",
            "is_user_present": self.driving, "is_climate_on": False, "sentry_mode": False,
            "plugged_in": not self.driving, "charger_power": 2 * self.charging,
            "charging_state": "Charging" if self.charging else charging_state,
            "charge_limit_soc": 90, "battery_level": int(self.soc), "est_battery_range_km": 0.0,
            "rated_battery_range_km": round(self.soc * 4.9, 2), "inside_temp": 14.0,
            "outside_temp": 9.0,
        }  # fmt: skip
        self.send(values, changes=True)
        self._publish(f"{self.root}/healthy", "true", False)


class FleetTelemetry(Device):
    """``retained`` is on, and ``Soc`` is resent every minute."""

    config: ClassVar = {"profile": "fleet-telemetry", "car": "VIN1"}
    root = "telemetry/VIN1"

    def __init__(self, publish: Publish) -> None:
        super().__init__(publish)
        self.link = ""

    def connectivity(self, link: str, status: str) -> None:
        event = {"ConnectionId": link, "CreatedAt": "2026-01-05T00:00:00Z", "Status": status}
        self.send({"connectivity": json.dumps(event)})

    def connect(self) -> None:
        self.link = ""

    def report(self) -> None:
        if self.asleep:
            if self.link:
                self.send({"v/DetailedChargeState": '"DetailedChargeStateComplete"'})
                self.connectivity(self.link, "DISCONNECTED")
            self.link = ""
            return
        if not self.link:
            self.link = f"link-{self.seconds}"
            self.connectivity(self.link, "CONNECTED")
        charge = "Disconnected" if self.driving else "Charging"
        values = {
            "Gear": "ShiftStateD" if self.driving else None, "DriverSeatOccupied": self.driving,
            "HvacPower": "HvacPowerStateOff", "SoftwareUpdateInstallationPercentComplete": 1,
            "DetailedChargeState": f"DetailedChargeState{charge}", "ACChargingPower": 2.3,
            "ChargeLimitSoc": 90, "Soc": int(self.soc), "EstBatteryRange": 0,
            "RatedRange": int(self.soc) * 3, "ModuleTempMax": 21, "InsideTemp": 14,
            "OutsideTemp": 9,
        }  # fmt: skip
        self.send({f"v/{name}": json.dumps(value) for name, value in values.items()}, changes=True)
        if self.seconds % 60 == 0:
            self.send({"v/Soc": int(self.soc)})


class Ovms(Device):
    """A sleeping car is reported every 600 s, the default. The charge port stays open."""

    config: ClassVar = {"profile": "ovms", "car": "joe/EV1"}
    root = "ovms/joe/EV1/metric"

    def report(self) -> None:
        if self.asleep and self._sent.get("v/c/charging") == "no" and self.seconds % 600:
            return
        flags = {
            "s/v3/connected": True, "v/e/on": self.driving, "v/e/awake": self.driving,
            "v/e/hvac": False, "v/d/cp": True, "v/c/pilot": not self.driving,
            "v/c/charging": self.charging,
        }  # fmt: skip
        values = {
            "v/c/power": 2.3 * self.charging, "v/c/limit/soc": 0, "v/b/soc": round(self.soc, 1),
            "v/b/range/est": int(self.soc * 3), "v/b/range/ideal": int(self.soc * 4),
            "v/b/temp": 20, "v/e/cabintemp": 14, "v/e/temp": 9,
            "v/e/parktime": 0 if self.driving else self.seconds,
            "v/e/drivetime": self.seconds if self.driving else 0,
        }  # fmt: skip
        words = {name: "yes" if flag else "no" for name, flag in flags.items()}
        self.send(words | values, changes=self.seconds % 1200 != 0)


class Evcc(Device):
    """Polls the car only while it charges, and repeats the last charge in every cycle."""

    config: ClassVar = {"profile": "evcc"}
    root = "evcc"

    def __init__(self, publish: Publish) -> None:
        super().__init__(publish)
        self.charger_fails = self.meter_fails = False

    def connect(self) -> None:
        self.send({name: "" for name in self._sent if name != "status"})
        self.send({"status": "online", "loadpoints": 1})

    def report(self) -> None:
        self.send({"updated": 1_767_571_200 + self.seconds})
        if not self.meter_fails:
            self.send({"site/grid/power": 2500, "site/tariffGrid": 0.21})
        if self.charger_fails:
            return
        values: dict[str, Any] = {
            "chargePower": 2300 * self.charging, "effectiveLimitSoc": 90, "effectivePlanTime": "",
            "connected": not self.driving, "charging": self.charging,
        }  # fmt: skip
        if not self.asleep:
            values["vehicleRange"] = 0 if self.driving else int(self.soc * 4)
        values["vehicleSoc"] = 0 if self.driving else round(self.soc, 3)
        self.send({f"loadpoints/1/{name}": value for name, value in values.items()})


class OpenEvse(Device):
    """Nothing but the announcement is retained. It is given the charge every five minutes."""

    config: ClassVar = {"profile": "openevse", "announce": "openevse/announce/55ad"}
    root = "openevse-55ad"
    retains = False

    def connect(self) -> None:
        announcement = {"state": "connected", "name": self.root, "mqtt": self.root}
        self._publish(self.config["announce"], json.dumps(announcement), True)

    def report(self) -> None:
        state = 1 if self.driving else 2 if self.asleep else 3
        self.send({"amp": 10_000 * self.charging, "power": 2300 * self.charging, "temp": False})
        self.send({"state": state, "vehicle": int(not self.driving)})
        if self.charging and self.seconds % 300 == STEP_S:
            self.send({"battery_level": int(self.soc)})


DEVICES = (TeslaMate, FleetTelemetry, Ovms, Evcc, OpenEvse)
