"""Publish the node to Home Assistant by MQTT discovery, with its status and a switch.

One retained message describes the device, another holds its state, and the last will marks it
offline. The caller keeps a random device name, which reveals neither peer id nor host name.
"""

import json
import re
import secrets
import time
from collections.abc import Callable
from typing import Literal, NoReturn

import msgspec
import trio

from p2pfleet.adapters.telemetry.backoff import BackOff
from p2pfleet.adapters.telemetry.broker import Broker, BrokerLink, Ended, Handler, Message, Short
from p2pfleet.adapters.telemetry.topics import check_topic
from p2pfleet.ports.telemetry import SourceState

STATE_EVERY_S = 1.0
"""State is published so often at most."""

_DEVICE = re.compile(r"[A-Za-z0-9_-]{1,64}")


def random_device_id() -> str:
    """A name for a node that tells nothing about it; keep it, or the house sees a new device."""
    return f"node_{secrets.token_hex(6)}"


class Discovery(Broker, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``[home_assistant]``: the broker, and as what to appear.

    ``device``: the id that the house keeps its history under; empty: random, made once by the node.
    """

    name: Short = "Volunteer computer"
    device: Short = ""
    prefix: Short = "homeassistant"

    def __post_init__(self) -> None:
        Broker.__post_init__(self)
        check_topic(self.prefix, asked="")
        if self.device and _DEVICE.fullmatch(self.device) is None:
            raise ValueError("device must be at most 64 letters, digits, - or _")


class NodeFigures(msgspec.Struct, frozen=True, kw_only=True):
    """What the house is told. ``reason`` is the policy's sentence; W and kWh are this node's own,
    ``units`` those that it has computed, ``None``: not known."""

    allows_compute: bool
    action: Literal["run", "throttle", "pause"]
    reason: str
    power_w: float | None = None
    energy_kwh: float | None = None
    units: int = 0


class HomeAssistantDevice:
    """Appears in Home Assistant, and hands on what its switch says.

    ``wanted`` is called in the main thread with True (compute) or False (do not), whenever somebody
    moves the switch; the new state is to be told by :meth:`tell`. A command that the broker had
    kept is not one: nobody knows when it was meant.
    """

    def __init__(
        self, discovery: Discovery, device: str, version: str, wanted: Callable[[bool], None]
    ) -> None:
        self._discovery = discovery
        self._device = discovery.device or device
        self._version = version
        self._wanted = wanted
        self._figures: NodeFigures | None = None
        self._changed = trio.Event()
        self._connected = False
        self._ended = Ended("It has not connected yet.", "")
        root = f"p2pfleet/{self._device}"
        self._state_topic, self._command_topic = f"{root}/state", f"{root}/allow/set"
        self._available = Message(f"{root}/available", b"online")
        handlers: dict[str, Handler] = {self._command_topic: self._commanded}
        will = Message(f"{root}/available", b"offline")
        self._link = BrokerLink(discovery, handlers, will=will)

    @property
    def state(self) -> SourceState:
        """How the connection is doing."""
        if self._connected:
            secret = self._link.secret
            return SourceState("home-assistant-device", True, secret.warning, secret.advice)
        ended = self._ended
        return SourceState("home-assistant-device", False, ended.trouble, ended.advice)

    def tell(self, figures: NodeFigures) -> None:
        """What the house is to see from now on."""
        if figures != self._figures:
            self._figures = figures
            self._changed.set()

    async def run(self) -> NoReturn:
        """Appear, until cancelled; connects again by itself."""
        back_off = BackOff(self._discovery.retry_min_s)
        while True:
            began = time.monotonic()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._publish_changes)
                self._ended = await self._link.session(self._up)
                nursery.cancel_scope.cancel()
            was_up, self._connected = self._connected, False
            back_off.lasted(time.monotonic() - began if was_up else 0)
            await trio.sleep(back_off.wait_s())

    def _up(self) -> None:
        self._connected = True
        self._link.publish(self.described())
        self._link.publish(self._available)
        self._changed.set()

    async def _publish_changes(self) -> NoReturn:
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            if self._connected and self._figures is not None:
                self._link.publish(Message(self._state_topic, _state(self._figures)))
            await trio.sleep(STATE_EVERY_S)

    def _commanded(self, payload: bytes, kept: bool) -> None:
        if not kept and payload in (b"ON", b"OFF"):
            self._wanted(payload == b"ON")

    def described(self) -> Message:
        """The device and its parts, as Home Assistant wants to be told."""
        parts: dict[str, dict[str, object]] = {
            "allow": {
                "platform": "switch", "name": "Allow computing", "icon": "mdi:chip",
                "command_topic": self._command_topic,
            },
            "action": {
                "platform": "sensor", "name": "Computing", "device_class": "enum",
                "options": ["run", "throttle", "pause"],
            },
            "reason": {"platform": "sensor", "name": "Reason"},
            "power": {
                "platform": "sensor", "name": "Power", "device_class": "power",
                "unit_of_measurement": "W", "state_class": "measurement",
            },
            "energy": {
                "platform": "sensor", "name": "Energy", "device_class": "energy",
                "unit_of_measurement": "kWh", "state_class": "total_increasing",
            },
            "units": {
                "platform": "sensor", "name": "Units computed", "state_class": "total_increasing",
            },
        }  # fmt: skip
        for name, part in parts.items():
            part["unique_id"] = f"{self._device}_{name}"
            part["value_template"] = f"{{{{ value_json.{name} }}}}"
        whole = {
            "device": {"identifiers": [self._device], "name": self._discovery.name},
            "origin": {"name": "p2pfleet", "sw_version": self._version},
            "components": parts,
            "state_topic": self._state_topic,
            "availability_topic": self._available.topic,
            "qos": 1,
        }
        topic = f"{self._discovery.prefix.rstrip('/')}/device/{self._device}/config"
        return Message(topic, json.dumps(whole, ensure_ascii=False).encode())


def _state(figures: NodeFigures) -> bytes:
    return json.dumps(
        {
            "allow": "ON" if figures.allows_compute else "OFF",
            "action": figures.action,
            # Home Assistant takes 255 characters as a state.
            "reason": figures.reason[:250],
            "power": None if figures.power_w is None else round(figures.power_w, 1),
            "energy": None if figures.energy_kwh is None else round(figures.energy_kwh, 3),
            "units": figures.units,
        },
        ensure_ascii=False,
    ).encode()
