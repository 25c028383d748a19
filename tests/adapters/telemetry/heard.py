"""A listener that remembers, and a publisher: what stands for the node, and for the car."""

from __future__ import annotations

from collections.abc import Callable

import trio
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from p2pfleet.core.model.energy import KINDS, Plan, Source, Tariff


class Heard:
    """A :class:`Listener`: the latest of everything, and that something came."""

    def __init__(self) -> None:
        self.values: dict[str, float | bool | None] = {}
        self.fresh: dict[str, bool] = {}
        self.said: list[tuple[str, float | bool | None, bool]] = []
        self.alive_count: dict[str, int] = {"car": 0, "house": 0, "machine": 0}
        self.tariffs: list[Tariff] = []
        self.plans: list[Plan | None] = []
        self._news = trio.Event()

    def say(self, name: str, value: float | bool | None, *, fresh: bool = True) -> None:
        assert name in KINDS
        self.values[name] = value
        self.fresh[name] = fresh
        self.said.append((name, value, fresh))
        self._tell()

    def alive(self, source: Source) -> None:
        self.alive_count[source] += 1
        self._tell()

    def tariff(self, tariff: Tariff) -> None:
        self.tariffs.append(tariff)
        self._tell()

    def plan(self, plan: Plan | None) -> None:
        self.plans.append(plan)
        self._tell()

    def _tell(self) -> None:
        news, self._news = self._news, trio.Event()
        news.set()

    async def until(self, condition: Callable[[], object], within_s: float = 15.0) -> None:
        """Wait for what a call of this listener makes true."""
        with trio.fail_after(within_s):
            while not condition():
                await self._news.wait()


class Publisher:
    """A device that publishes, in its own thread."""

    def __init__(
        self,
        port: int,
        will: tuple[str, str] | None = None,
        host: str = "127.0.0.1",
        login: tuple[str, str] | None = None,
    ) -> None:
        self._client = Client(CallbackAPIVersion.VERSION2)
        if login is not None:
            self._client.username_pw_set(*login)
        if will is not None:
            self._client.will_set(will[0], will[1].encode(), qos=1, retain=True)
        self._client.connect(host, port)
        self._client.loop_start()

    def publish(self, topic: str, payload: str | bytes, *, retain: bool = False) -> None:
        """Publish, and wait until the broker has it."""
        self._client.publish(topic, payload, qos=1, retain=retain).wait_for_publish(5)

    def vanish(self) -> None:
        """Lose the connection without a word, so that the last will is sent."""
        socket = self._client.socket()
        assert socket is not None
        self._client.reconnect_delay_set(600, 600)
        socket.shutdown(2)

    def close(self) -> None:
        self._client.disconnect()
        self._client.loop_stop()
