"""Replay the commuter's day to a car's node over MQTT, at the pace that the story sets."""

from __future__ import annotations

import json
import threading
import time
from contextlib import suppress

from p2pfleet.adapters.telemetry.recorded_lines import moments
from p2pfleet.resources import resource_path
from tests import debian
from tests.adapters.telemetry.heard import Publisher
from tests.rehearsal.computer import Computer, until

_SOURCE = '[[telemetry]]\nkind = "mqtt"\nprofile = "custom"\n'
_SENSOR = '[[telemetry.map]]\ntopic = "car"\npointer = "/{0}"\nsensor = "{0}"\n'


class Day:
    """The day stands still between calls of :meth:`advance`, and the car repeats its state."""

    def __init__(self, car: Computer, stack) -> None:
        self._moments = moments([resource_path("testnet", "days", "commuter.jsonl")])
        self.state = {}
        program, variables = debian.find("mosquitto")
        (car.home / "broker.conf").write_text("user root\nlog_dest none\n")
        car.spawn("env", *map("=".join, variables.items()), program, "-c", "broker.conf")

        def connected():
            with suppress(ConnectionError), car.host.inside():
                return Publisher(1883)

        self._publisher = until("the car's broker answers", connected)
        self.advance("03:00")
        source = _SOURCE + "".join(map(_SENSOR.format, self.state))
        car.configure("# [[telemetry]]\n", source)
        self._ended = threading.Event()
        thread = threading.Thread(target=self._repeat, daemon=True)
        thread.start()
        for step in (self._publisher.close, thread.join, self._ended.set):
            stack.callback(step)

    def advance(self, clock: str) -> None:
        """Send the readings up to that time of the day."""
        for moment in self._moments:
            self.state = self.state | moment.said
            self._publisher.publish("car", json.dumps(self.state))
            if time.strftime("%H:%M", time.gmtime(moment.utc_ms / 1000)) >= clock:
                return

    def _repeat(self) -> None:
        while not self._ended.wait(5):
            self._publisher.publish("car", json.dumps(self.state))
