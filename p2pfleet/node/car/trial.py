"""Try a car's source before it is saved: connect, find the car, and listen to what it reports."""

import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from p2pfleet.adapters.telemetry.broker import BrokerLink, Ended
from p2pfleet.adapters.telemetry.car_search import PRODUCTS, Car, CarSearch
from p2pfleet.adapters.telemetry.machine import MachineSource, MachineTelemetry
from p2pfleet.adapters.telemetry.mqtt import MqttSource, MqttTelemetry, profile_of
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import usage_error
from p2pfleet.core.rules.energy.words import RULES, reading_name, rule_name
from p2pfleet.node.car import saving
from p2pfleet.node.car.answers import Connection, described, saved_sources
from p2pfleet.node.car.heard import Heard, outlook, told_by_others, values_of
from p2pfleet.node.car.rules_text import condition, never_sent, terms, unserved
from p2pfleet.node.telemetry_setup import reportable, tells
from p2pfleet.ports.replies.car import FoundCar, OpenRule, Saved, TrialView
from p2pfleet.system.cpu_time import own_cpu_s

SETTLE_S: Final = 1.0
"""A broker sends its retained messages in one burst. So long after the first, all have arrived."""
SILENT_S: Final = 40.0
"""evcc and OpenEVSE, which may retain nothing, publish every 30 s."""
_LOOK_S: Final = 0.1
_ADVICE: Final = {
    "login": "Check the user and the password.",
    "certificate": "If the broker has its own certificate authority, name that with "
    "'p2pfleet telemetry setup --ca-file FILE'. Otherwise check the address and the date.",
}


class Trial:
    """One attempt with one set of answers. It changes nothing until :meth:`save`.

    A failed connection is not retried, because brokers ban clients that repeat a wrong password.
    """

    def __init__(
        self, connection: Connection, config: NodeConfig, wait_s: float = SILENT_S
    ) -> None:
        self.id = secrets.token_hex(8)
        self._connection, self._config, self._wait_s = connection, config, wait_s
        self._name = PRODUCTS[connection.profile].name
        self._search = CarSearch(connection.profile, connection.base)
        self._car = connection.car
        self._heard, self._machine = Heard(), Heard()
        self._telemetry: MqttTelemetry | None = None
        self._connected_at: float | None = None
        self._ended: Ended | None = None
        self._several = False

    async def run(self) -> None:
        """Listen until cancelled, or until the connection fails."""
        given = self._connection
        link = BrokerLink(given.broker, {}, search=self._search.search, password=given.password)
        async with trio.open_nursery() as nursery:

            def connected() -> None:
                self._connected_at = time.monotonic()
                nursery.start_soon(self._listen)

            machine = MachineTelemetry(MachineSource(charge=False), own_cpu_s)
            nursery.start_soon(machine.run, self._machine)
            self._ended = await link.session(connected)
            nursery.cancel_scope.cancel()

    async def _listen(self) -> None:
        while self._car is None:
            if not self._cars():
                await trio.sleep(_LOOK_S)
                continue
            await trio.sleep(SETTLE_S)
            first, *others = self._cars()
            if others:
                self._several = True
                return
            self._car = first
        source = self._connection.source(self._car)
        self._telemetry = MqttTelemetry(source, self._connection.password)
        await self._telemetry.run(self._heard)

    def _cars(self) -> list[Car]:
        """Return the cars on the broker whose names can be saved."""
        usable = []
        for car in sorted(self._search.found):
            with suppress(ValueError):
                self._connection.source(car)
                usable.append(car)
        return usable

    def _source(self) -> MqttSource | None:
        """Return the source to save. If no car was found, TeslaMate and evcc have a default."""
        with suppress(ValueError):
            if self._car or not self._cars():
                return self._connection.source(self._car or Car(self._connection.base, ""))
        return None

    def view(self, only: bool = False) -> TrialView:
        """Describe the state. With ``only``, the car's other saved sources are left out."""
        source, given = self._source(), self._connection
        gone = saving.displaced(self._config, given.profile)
        others = [PRODUCTS[s.profile].name for s in saved_sources(self._config) if s not in gone]
        view: TrialView = {
            "id": self.id,
            "stage": "waiting",
            "broker": given.broker.where,
            "trouble": "",
            "advice": "",
            "cause": "",
            "cars": [self._found(car) for car in self._cars()],
            "can_save": source is not None,
            "values": values_of(self._heard),
            "live": self._heard.is_live,
            "awaited": "",
            "rules": [],
            "others": others,
        }
        if ended := self._ended:
            view["stage"], view["cause"] = "failed", ended.cause
            view["trouble"], view["advice"] = ended.trouble, _ADVICE.get(ended.cause, ended.advice)
        elif self._connected_at is None:
            view["stage"] = "connecting"
        elif self._several:
            view["stage"] = "choosing"
        elif self._heard.has_settled(SETTLE_S) and self._machine.has_settled(0):
            assert self._telemetry is not None
            state = self._telemetry.state
            view["stage"], view["trouble"] = "reporting", state.trouble
            view["advice"] = state.advice
        elif not view["values"] and time.monotonic() - self._connected_at >= self._wait_s:
            view["stage"] = "silent"
            view["trouble"], view["advice"] = self._silence()
        if source is not None:
            config = saving.with_sources(self._config, source, only)
            view["rules"], view["awaited"] = self._open(
                config, source, view["stage"] == "reporting"
            )
        return view

    def _found(self, car: Car) -> FoundCar:
        name = self._search.found[car]
        text = car.car + (f" in {car.base}" if car.base != self._connection.base else "")
        text = f"{name} ({text})" if name else text
        return {"car": car.car, "base": car.base, "text": text, "chosen": car == self._car}

    def _silence(self) -> tuple[str, str]:
        if self._telemetry is not None and not (state := self._telemetry.state).connected:
            return state.trouble, state.advice
        whose = f" about car {self._car.car}" if self._car else ""
        trouble = f"The broker is reachable, but nothing from {self._name}{whose} has arrived."
        if self._car not in (cars := self._cars()) and cars:
            return trouble, f"The broker has {', '.join(self._found(car)['text'] for car in cars)}."
        return trouble, (
            f"Check that {self._name} is running and publishes to this broker, and that this user "
            "may read its topics. If the car is asleep, wake it. Otherwise name the car, and the "
            "base topic if you changed that."
        )

    def _open(
        self, config: NodeConfig, source: MqttSource, reports: bool
    ) -> tuple[list[OpenRule], str]:
        """Return the rules that the owner has to decide on, and a sentence on awaited values.

        Some values depend on the car's model. One is known to be lacking only if the car is awake,
        and the broker has kept all that the source ever sent.
        """
        energy, possible, profile = config.energy, reportable(config), profile_of(source)
        why = {r: never_sent(self._name, names) for r, names in unserved(energy, possible).items()}
        never = set(why)
        elsewhere = told_by_others(config, source)
        unread = possible - (self._machine.unknown() - elsewhere)
        for rule, names in unserved(energy, unread).items():
            why.setdefault(rule, f"This computer cannot tell {reading_name(names)} at present.")
        absent = tells(source) - elsewhere - self._heard.known().keys() if reports else frozenset()
        late = {
            r: names for r, names in unserved(energy, possible - absent).items() if r not in why
        }
        awaited = ""
        if profile.retains and self._heard.known().get("is_awake") is True:
            for rule, names in late.items():
                why[rule] = (
                    f"The car is awake, but {self._name} has not reported {reading_name(names)}."
                )
        elif late:
            listed = ", ".join(dict.fromkeys(map(reading_name, late.values())))
            awaited = (
                f"Not reported so far: {listed}. That can come when the car wakes or charges, so "
                "those rules stay on."
            )
        rules: list[OpenRule] = [
            {
                "rule": rule,
                "name": RULES[rule],
                "text": f"{text} The rule {rule_name(rule)} allows computing only while "
                f"{condition(energy, rule)}. If you keep it, the car "
                + ("never computes." if rule in never else "does not compute without that value."),
                "never": rule in never,
            }
            for rule, text in why.items()
        ]
        return rules, awaited

    def save(self, rules: Mapping[str, bool], only: bool = False) -> Saved:
        """Save the source and turn ``rules`` on or off, and describe the result. This blocks.

        Raises:
            P2pfleetError: No car is chosen, or the file cannot be changed.
        """
        source = self._source()
        if source is None:
            cars = ", ".join(self._found(car)["text"] for car in self._cars())
            raise usage_error(
                f"The broker has several cars: {cars}." if cars else "No car was found.",
                f"Give {PRODUCTS[self._connection.profile].car_is}.",
            )
        config = saving.save(self._config, source, self._connection.password, rules, only)
        source = saving.displaced(config, source.profile)[0]
        ruled = terms(config, self._name)
        computes, now = outlook(config, source, self._heard, self._machine)
        if ruled["obstacles"]:
            computes, now = False, "It would not compute now, or at any time, with these rules."
        return {
            **ruled,
            "source": described(source),
            "file": str(config.file),
            "computes_now": computes,
            "now": now,
        }
