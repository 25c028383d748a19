"""The terminal's dialogue for setting up a car. ``node/car/`` makes the decisions."""

import textwrap
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click
import trio
from msgspec.structs import replace

from p2pfleet.adapters.control.client import ControlClient, NoNode
from p2pfleet.adapters.telemetry.car_search import PRODUCTS
from p2pfleet.cli.node.consent_screen import COLUMNS
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import Advice, ExitCode, P2pfleetError, suggest, usage_error
from p2pfleet.node.car.answers import Answers, connection, described, saved_sources
from p2pfleet.node.car.rules_text import is_car
from p2pfleet.node.car.saving import check_rules
from p2pfleet.node.car.trial import SILENT_S, Trial
from p2pfleet.node.logs import clean
from p2pfleet.node.telemetry_setup import read_sources
from p2pfleet.ports.replies.car import CAR_RELOAD, Saved, TrialView, ValueView

LOOK_S: Final = 0.1
THIS_MACHINE: Final = "127.0.0.1"
LATER: Final = suggest("Run '{}' when you are ready, or use the dashboard.", "telemetry setup")

Look = Callable[[bool], TrialView]
""":meth:`Trial.view`, from another thread than the trial's."""


@dataclass(frozen=True)
class Given:
    """The command's options. ``rules`` are to be turned on (``True``) or off."""

    answers: Answers = field(default_factory=lambda: Answers(source="", broker=""))
    ca_file: str = ""
    rules: Mapping[str, bool] = field(default_factory=dict)
    only: bool = False
    wait_s: float = SILENT_S


def set_up_car(output: Output, home: Path) -> None:
    """Ask for the source of the car in the data folder ``home``, save it, and describe the result.

    It returns without a change if the owner puts it off.

    Raises:
        P2pfleetError: The owner has interrupted it, or ``node.toml`` cannot be changed.
    """
    if saved := ask(output, car_config(home), Given()):
        for line in [*result_lines(saved), apply(home)[1]]:
            output.note(line)


def car_config(home: Path) -> NodeConfig:
    """Load a car's configuration. Raises P2pfleetError for another kind of machine."""
    config = load_config(None, data_dir=home, read_sections=read_sources)
    if not is_car(config):
        raise usage_error(
            "this machine is not set up as a car, so it has no rules for driving or range.",
            suggest("Run '{}' first.", "profile vehicle"),
        )
    return config


def completed(answers: Answers, config: NodeConfig) -> Answers:
    """Fill in the source, the broker and its user from what is saved, where they are not given."""
    saved = sorted(saved_sources(config), key=lambda one: one.profile != answers.source)
    if not saved:
        return answers
    was = described(saved[0])
    answers = replace(answers, source=answers.source or was["source"])
    if answers.broker:
        return answers
    broker = f"mqtts://{was['broker']}" if was["tls"] else f"mqtt://{was['broker']}"
    return replace(answers, broker=broker, user=answers.user or was["user"])


# ---- without questions ---------------------------------------------------------------------------


def run_script(config: NodeConfig, given: Given, check: bool) -> tuple[Saved, TrialView]:
    """Save what the options say. With ``check``, only once the source has reported."""
    check_rules(given.rules)
    answers = completed(given.answers, config)
    if not (answers.source and answers.broker):
        raise usage_error(
            "the source or its broker is missing, and there is no terminal to ask on.",
            f"Give --source ({', '.join(PRODUCTS)}) and --broker.",
        )
    trial = Trial(connection(answers, config, given.ca_file), config, given.wait_s)
    if not check:
        return trial.save(given.rules, given.only), trial.view(given.only)
    with _running(trial) as look:
        view = _outcome(look, given.only)
        if view["stage"] == "choosing":
            raise usage_error(
                f"the broker has several cars: {', '.join(car['text'] for car in view['cars'])}.",
                "Choose one with --car, and with --base if it is in a namespace.",
            )
        if view["stage"] != "reporting":
            raise P2pfleetError(
                view["trouble"], f"{view['advice']} Nothing was saved; --no-check saves it anyway."
            )
        return trial.save(given.rules, given.only), view


# ---- the dialogue --------------------------------------------------------------------------------


def ask(output: Output, config: NodeConfig, given: Given) -> Saved | None:
    """Ask for what ``given`` lacks, and save. Return ``None`` if the owner puts it off."""
    check_rules(given.rules)
    try:
        saved = _Dialogue(output, config, given).run()
    except KeyboardInterrupt, click.Abort:
        output.note("")
        raise P2pfleetError(
            "interrupted before the car's set-up was complete.", LATER, ExitCode.INTERRUPTED
        ) from None
    if saved is None:
        output.note("No source was saved. A car does not compute until a source reports on it.")
        output.note(LATER)
    return saved


class _Dialogue:
    """Repeats trials with corrected answers, until one is saved or the owner gives up."""

    def __init__(self, output: Output, config: NodeConfig, given: Given) -> None:
        self._output, self._config, self._given = output, config, given
        self._answers = completed(given.answers, config)
        self._ca_file, self._only = given.ca_file, given.only
        self._shown: dict[str, str] = {}
        self._has_chosen = bool(given.answers.car)
        self._has_login = bool(given.answers.password)

    def run(self) -> Saved | None:
        if not self._given.answers.source and not self._ask_source():
            return None
        if not self._given.answers.broker:
            self._ask_broker()
        while True:
            try:
                checked = connection(self._answers, self._config, self._ca_file)
            except P2pfleetError as error:
                self._say(f"{error.message} {error.advice}")
                self._answers = Answers(source=self._answers.source, broker="")
                self._ask_broker()
                continue
            trial, self._shown = Trial(checked, self._config, self._given.wait_s), {}
            self._say(f"Listening at {checked.broker.where} for up to {self._given.wait_s:g} s ...")
            with _running(trial) as look:
                view = _outcome(look, self._only)
                self._show(view)
                step = self._next_step(view)
                if step == "save":
                    return trial.save(self._decide(look), self._only)
                if step == "later":
                    return None

    def _next_step(self, view: TrialView) -> str:
        """Return ``save``, ``later``, or ``again`` after a question that changed the answers."""
        others = [car for car in view["cars"] if not car["chosen"]]
        if view["stage"] == "choosing" or (others and not self._has_chosen):
            return self._ask_car(view)
        if view["trouble"]:
            self._say(view["trouble"] + ("" if view["cause"] else f" {view['advice']}"))
        if view["stage"] == "reporting":
            return "save"
        if view["cause"] == "login" and not self._has_login:
            return self._ask_login()
        steps = {"again": "Try again", "broker": "Give another broker"}
        steps["login"] = "Give a user and a password"
        if view["cause"] == "certificate":
            steps["authority"] = "Give the file of the authority that signed its certificate"
        if view["stage"] == "silent":
            steps["car"] = "Name the car and its base topic"
        if view["can_save"]:
            steps["save"] = "Save it as it is"
        steps["later"] = "Stop, and set the car up later"
        usual = {"login": "login", "certificate": "authority"}.get(view["cause"], "again")
        step = list(steps)[
            self._choose("What now?", list(steps.values()), list(steps).index(usual))
        ]
        questions = {
            "broker": self._ask_broker,
            "login": self._ask_login,
            "authority": self._ask_authority,
            "car": self._ask_name,
        }
        return questions[step]() if step in questions else step

    def _ask_source(self) -> bool:
        names = [one.name for one in PRODUCTS.values()] + ["None of these, or later"]
        sources = list(PRODUCTS)
        usual = sources.index(self._answers.source or sources[0])
        chosen = self._choose("Which program reports on your car?", names, usual)
        if chosen < len(sources):
            self._answers = completed(
                replace(self._given.answers, source=sources[chosen]), self._config
            )
        return chosen < len(sources)

    def _ask_broker(self) -> str:
        before, name = self._answers, PRODUCTS[self._answers.source].name
        self._say(f"Give the MQTT broker of {name} as HOST, HOST:PORT, or mqtts://HOST for TLS.")
        broker = _prompt("Broker", before.broker or THIS_MACHINE)
        self._answers = replace(before, broker=broker)
        if before.broker and broker != before.broker:  # a password is for one broker only
            self._answers = replace(self._answers, user="", password="", tls=False)
            self._ca_file, self._has_login = "", False
        return "again"

    def _ask_login(self) -> str:
        user = _prompt("User", self._answers.user)
        password = click.prompt("Password", "", hide_input=True, show_default=False, err=True)
        self._answers = replace(self._answers, user=user, password=password or "")
        self._has_login = True
        return "again"

    def _ask_authority(self) -> str:
        file = _prompt("The authority's certificate (a PEM file)", self._ca_file)
        self._ca_file = str(Path(file).expanduser().absolute()) if file else ""
        return "again"

    def _ask_name(self) -> str:
        product = PRODUCTS[self._answers.source]
        base = _prompt("Base topic (empty for the usual one)", self._answers.base)
        car = _prompt(f"Car ({product.car_is}; empty to search)", self._answers.car)
        self._answers = replace(self._answers, base=base, car=car)
        return "again"

    def _ask_car(self, view: TrialView) -> str:
        cars = view["cars"]
        usual = next((index for index, car in enumerate(cars) if car["chosen"]), 0)
        car = cars[self._choose("Which car?", [car["text"] for car in cars], usual)]
        self._answers = replace(self._answers, car=car["car"], base=car["base"])
        self._has_chosen = True
        return "save" if car["chosen"] and view["stage"] == "reporting" else "again"

    def _decide(self, look: Look) -> dict[str, bool]:
        """Ask about other saved sources, and about each rule that has no value."""
        if (others := " and ".join(look(False)["others"])) and not self._only:
            self._only = not click.confirm(f"Keep using {others} as well?", True, err=True)
        view, rules = look(self._only), dict(self._given.rules)
        if view["awaited"]:
            self._say(view["awaited"])
        for rule in view["rules"]:
            if rule["rule"] not in rules:
                self._say("")
                self._say(rule["text"])
                rules[rule["rule"]] = not click.confirm("Turn this rule off?", False, err=True)
        self._show(look(self._only))
        return {rule: on for rule, on in rules.items() if not on or rule in self._given.rules}

    def _show(self, view: TrialView) -> None:
        """Print each value when it arrives or changes."""
        for one in view["values"]:
            if self._shown.get(one["sensor"]) != one["text"]:
                self._shown[one["sensor"]] = one["text"]
                self._output.note(value_line(one))

    def _choose(self, question: str, options: Sequence[str], usual: int) -> int:
        """Ask for an option by its number or its words, and return its index."""
        self._say(question)
        for number, text in enumerate(options, 1):
            self._output.note(f"  {number}  {text}")
        while True:
            answer = _prompt("Number", str(usual + 1)).lower()
            found = [i for i in range(len(options)) if answer == str(i + 1)] or [
                i for i, text in enumerate(options) if answer.replace("-", " ") in text.lower()
            ]
            if len(found) == 1:
                return found[0]
            self._say(f"Give a number from 1 to {len(options)}.")

    def _say(self, text: str) -> None:
        for line in _wrapped(text) or [""]:
            self._output.note(line)


def _prompt(question: str, usual: str) -> str:
    return str(click.prompt(question, clean(usual), show_default=bool(usual), err=True)).strip()


@contextmanager
def _running(trial: Trial) -> Iterator[Look]:
    """Run a trial in a thread, so that it listens during questions. Yield a way to look at it."""
    started, scope = threading.Event(), trio.CancelScope()
    tokens: list[trio.lowlevel.TrioToken] = []

    async def listen() -> None:
        tokens.append(trio.lowlevel.current_trio_token())
        started.set()
        with scope:
            await trial.run()
            await trio.sleep_forever()

    def look(only: bool) -> TrialView:
        return trio.from_thread.run_sync(trial.view, only, trio_token=tokens[0])

    thread = threading.Thread(target=trio.run, args=(listen,), daemon=True)
    thread.start()
    started.wait()
    try:
        yield look
    finally:
        with suppress(trio.RunFinishedError):
            tokens[0].run_sync_soon(scope.cancel)
        thread.join()


def _outcome(look: Look, only: bool) -> TrialView:
    """Wait until a trial has a result, or needs an answer."""
    while (view := look(only))["stage"] in ("connecting", "waiting"):
        time.sleep(LOOK_S)
    return view


# ---- the result ----------------------------------------------------------------------------------


def apply(home: Path) -> tuple[bool, str | Advice]:
    """Have a running node adopt the saved file. Return whether one does, and a sentence."""
    try:
        if CAR_RELOAD.call_sync(ControlClient(home)):
            return True, suggest("The running node adopts this; see '{}'.", "telemetry watch")
    except NoNode:
        return False, suggest("Once the node runs, '{}' shows the car live.", "telemetry watch")
    except P2pfleetError as error:
        return False, f"It is saved, but not in use yet. {error.message} {error.advice}"
    return False, "It is saved, but this node cannot restart itself. Start it again."


def value_line(value: ValueView) -> str:
    """Format one value that a source has reported."""
    return f"  {value['name'] + ':':<24} {value['text']}"


def result_lines(saved: Saved) -> list[str]:
    """Say when the car computes, and whether it would now."""
    lines = ["", f"Saved in {saved['file']}."]
    for heading, items in (
        ("This car computes only while:", saved["conditions"]),
        ("Turned off, so it does not check that:", saved["off"]),
    ):
        lines += [heading, *(f"  - {item}" for item in items)] if items else []
    return lines + [line for text in (*saved["obstacles"], saved["now"]) for line in _wrapped(text)]


def _wrapped(text: str) -> list[str]:
    return textwrap.wrap(text, COLUMNS, break_long_words=False, break_on_hyphens=False)
