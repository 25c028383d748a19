"""Replies that describe a car's source and its set-up. None of them holds a password."""

from typing import Literal, TypedDict

from p2pfleet.ports.control import ControlMethod


class ProductView(TypedDict):
    source: str
    name: str
    car_is: str


class SavedSource(TypedDict):
    """A saved source, in the terms of the owner's answers."""

    source: str
    broker: str
    tls: bool
    user: str
    has_password: bool
    car: str
    base: str


class FoundCar(TypedDict):
    car: str
    base: str
    text: str
    chosen: bool


class ValueView(TypedDict):
    sensor: str
    name: str
    text: str


class OpenRule(TypedDict):
    """A rule without a value. ``never``: it cannot come; otherwise it only has not so far.

    ``text`` says what is missing, and what follows from keeping the rule.
    """

    rule: str
    name: str
    text: str
    never: bool


class TrialView(TypedDict):
    """The state of a connection that is tried before it is saved.

    ``trouble`` and ``advice`` explain the stages ``failed`` and ``silent``, and may warn in others.
    ``cause`` is ``login`` or ``certificate`` if that failed. The values are ``live`` once the
    source has sent a message that was not retained. ``others`` names the other saved sources.
    """

    id: str
    stage: Literal["connecting", "failed", "waiting", "silent", "choosing", "reporting"]
    broker: str
    trouble: str
    advice: str
    cause: str
    cars: list[FoundCar]
    can_save: bool
    values: list[ValueView]
    live: bool
    awaited: str
    rules: list[OpenRule]
    others: list[str]


class Terms(TypedDict):
    """The ``conditions`` under which a car computes, and the profile's rules that are ``off``.

    ``obstacles`` has a sentence for each rule that no source can ever satisfy.
    """

    conditions: list[str]
    off: list[str]
    obstacles: list[str]


class Saved(Terms):
    """The end of a set-up. ``computes_now`` is ``None`` if that is not known; ``now`` says why."""

    source: SavedSource
    file: str
    computes_now: bool | None
    now: str


class CarView(Terms):
    """``sources`` names all that report on the car, and set-up changes the ``saved`` one."""

    products: list[ProductView]
    sources: list[str]
    saved: SavedSource | None
    trial: TrialView | None


CAR = ControlMethod[CarView | None]("car")
CAR_RELOAD = ControlMethod[bool]("car_reload")
