"""Set a car up with ``telemetry setup``, against a real broker."""

from __future__ import annotations

import os
import pty
import select
import signal
import stat
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest
from click.testing import CliRunner, Result

from p2pfleet.adapters.store import PolicyStateFile
from p2pfleet.adapters.telemetry.machine import MachineTelemetry
from p2pfleet.cli.main import cli
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.energy import Kept, Order
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.resources import resource_path
from tests.adapters.telemetry import certificates
from tests.adapters.telemetry.devices import DEVICES, Device, Evcc, Ovms
from tests.adapters.telemetry.heard import Publisher
from tests.adapters.telemetry.mosquitto import Mosquitto
from tests.cli.conftest import document
from tests.e2e.local import COMMAND
from tests.support.e2e.cars import (  # noqa: F401 (a fixture)
    LOGIN,
    broker,
    locked_broker,
    publishing,
    reporting,
)
from tests.support.waiting import PATIENCE_S, wait_until

PROFILE = resource_path("nodes", "vehicle", "node.toml").read_text("utf-8")
DOCUMENTED = {
    "display_name": "Blue Thunder", "state": "online", "shift_state": "P", "plugged_in": "true",
    "is_user_present": "false", "is_climate_on": "false", "sentry_mode": "false",
    "battery_level": "88", "est_battery_range_km": "372.5", "rated_battery_range_km": "401.63",
    "inside_temp": "20.8", "outside_temp": "18.4", "charger_power": "48.9",
    "charge_limit_soc": "90", "latitude": "35.278131", "geofence": "Home",
}  # fmt: skip
"""Topics and payloads in the form of TeslaMate's page on MQTT."""


class Garage:
    """A car's data folder, and a broker with a client that publishes."""

    def __init__(self, home: Path, server: Mosquitto, publisher: Publisher) -> None:
        self.home, self.server, self.publisher = home, server, publisher
        self.file, self.broker = home / "node.toml", f"127.0.0.1:{server.port}"

    def teslamate(self, root: str = "teslamate/cars/1", **changed: str | None) -> None:
        for name, value in (DOCUMENTED | changed).items():
            if value is not None:
                self.publisher.publish(f"{root}/{name}", value, retain=True)

    def saved(self) -> dict[str, Any]:
        return tomllib.loads(self.file.read_text("utf-8"))

    def script(self, *options: object, source: str = "teslamate") -> Result:
        return run("", "--json", "--source", source, "--broker", self.broker, *options)

    def is_untouched(self) -> bool:
        names = {one.name for one in self.home.iterdir()}
        return self.file.read_text("utf-8") == PROFILE and names == {"node.toml", "network.toml"}


def run(answers: str, *options: object) -> Result:
    return CliRunner().invoke(cli, ["telemetry", "setup", *map(str, options)], input=answers)


def dialogue(*answers: str, wait: str = "40s") -> tuple[Result, str]:
    """Give these answers, and return the result with its text on one line."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pfleet.cli.node.telemetry.can_ask", lambda _: True)
        result = run("".join(f"{answer}\n" for answer in answers), "--wait", wait)
    return result, " ".join(result.output.split())


@pytest.fixture
def garage(
    home: Path,
    broker: Mosquitto,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Garage]:
    home.mkdir()
    save_network(home / "network.toml", NetworkFile(NetworkParameters("orchard", testnet=True)))
    (home / "node.toml").write_text(PROFILE, encoding="utf-8")
    monkeypatch.setattr("p2pfleet.node.telemetry_setup.absent_sensors", frozenset)
    monkeypatch.setattr(MachineTelemetry, "look", lambda _: {"cpu_celsius": 50, "is_on_wifi": True})
    publisher = Publisher(broker.port)
    yield Garage(home, broker, publisher)
    publisher.close()


@pytest.fixture
def locked(garage: Garage, tmp_path: Path) -> Iterator[Garage]:
    server = locked_broker(tmp_path / "locked")
    with ExitStack() as stack:
        server.start()
        stack.callback(server.stop)
        found = Garage(garage.home, server, Publisher(server.port, login=LOGIN))
        stack.callback(found.publisher.close)
        found.teslamate()
        yield found


def test_teslamate_takes_three_answers_and_the_owners_file_only_gains_lines(garage: Garage) -> None:
    garage.teslamate()
    result, text = dialogue("", garage.broker, "y")
    assert result.exit_code == 0, text
    for words in ("Battery: 88 %", "Range: 372 km", "Plugged in: yes", "Cabin temperature: 20.8"):
        assert words in text
    assert "35.27" not in text
    assert "TeslaMate never reports the battery temperature" in text
    when, _, off = text.partition("computes only while:")[2].partition("Turned off")
    assert "at least 60 %" in when
    assert "the battery is below 40 °C" in off
    assert "the battery is below" not in when
    assert "would compute now. The node first waits for a new message" in text
    assert f"Saved in {garage.file}." in text
    saved = garage.saved()
    assert saved["energy"] == {"based_on": "vehicle", "max_battery_celsius": False}
    source = {"kind": "mqtt", "profile": "teslamate", "host": "127.0.0.1", "car": "1"}
    assert saved["telemetry"] == [source | {"port": garage.server.port}]
    lines = iter(garage.file.read_text("utf-8").splitlines())
    assert all(line in lines for line in PROFILE.splitlines())


def test_the_default_answer_keeps_the_rule_and_says_that_the_car_never_computes(
    garage: Garage,
) -> None:
    garage.teslamate()
    result, text = dialogue("", garage.broker, "")
    assert result.exit_code == 0
    assert "If you keep it, the car never computes" in text
    assert 'does not compute until you turn off the rule "Battery heat"' in text
    assert "would compute" not in text
    assert garage.saved()["energy"] == {"based_on": "vehicle"}

    result, text = dialogue("", "", "y")  # the saved source and broker are the defaults
    assert garage.saved()["energy"]["max_battery_celsius"] is False
    assert len(garage.saved()["telemetry"]) == 1


@pytest.mark.parametrize("state", ["asleep", "offline", "suspended"])
def test_values_that_a_sleeping_car_lacks_are_not_asked_about(garage: Garage, state: str) -> None:
    garage.teslamate(state=state, inside_temp=None, outside_temp=None, is_user_present=None)
    result, text = dialogue("", garage.broker, "y")
    assert result.exit_code == 0, text
    assert text.count("Turn this rule off?") == 1
    assert "the cabin temperature" in text.partition("Not reported so far:")[2]
    assert "would not compute now: the car is asleep" in text


def test_a_value_that_an_awake_car_lacks_is_asked_about_but_not_called_never(
    garage: Garage,
) -> None:
    publishing(Ovms, garage.publisher)
    garage.publisher.publish("ovms/joe/EV1/metric/v/e/cabintemp", "", retain=True)
    found = document(garage.script(source="ovms"))
    never = {"pause_on_user_present": True, "pause_on_update": True, "max_cabin_celsius": False}
    assert {one["rule"]: one["never"] for one in found["undecided"]} == never
    assert garage.saved()["energy"] == {"based_on": "vehicle"}
    assert found["computes_now"] is False


def test_the_rules_that_this_computer_cannot_serve_are_asked_about(
    garage: Garage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfleet.node.telemetry_setup.absent_sensors", lambda: {"cpu_celsius"})
    monkeypatch.setattr(MachineTelemetry, "look", lambda _: {"is_on_wifi": None})
    garage.teslamate()
    result, text = dialogue("", garage.broker, "y", "y", "y")
    assert result.exit_code == 0, text
    assert "This computer has no sensor for the CPU temperature" in text
    off = {key for key, value in garage.saved()["energy"].items() if value is False}
    assert off == {"max_battery_celsius", "max_cpu_celsius", "wifi_only"}
    assert "would compute now" in text


@pytest.mark.parametrize("kind", DEVICES, ids=lambda kind: kind.config["profile"])
def test_each_source_is_found_and_computes_once_its_rules_are_decided(
    garage: Garage, kind: type[Device]
) -> None:
    source = kind.config["profile"]
    with reporting(publishing(kind, garage.publisher)):
        first = document(garage.script(source=source))
        assert first["computes_now"] is (source == "fleet-telemetry")
        off = [f"--turn-off={one['rule']}" for one in first["undecided"]]
        off += ["--turn-off=min_soc_pct"] if source == "openevse" else []  # it comes rarely
        second = document(run("", "--json", *off))
    assert (second["computes_now"], second["obstacles"], second["undecided"]) == (True, [], [])
    (saved,) = garage.saved()["telemetry"]
    assert kind.config.items() <= saved.items()


def test_the_end_gives_the_owners_own_limits_and_the_reasons_against_computing(
    garage: Garage,
) -> None:
    own = 'based_on = "vehicle"\nmin_soc_pct = 90\nmax_battery_celsius = false\n'
    garage.file.write_text(PROFILE.replace('based_on = "vehicle"\n', own), encoding="utf-8")
    PolicyStateFile(garage.home).save(Kept(Order("pause")))
    garage.teslamate(plugged_in="false")
    found = document(garage.script())
    assert "the battery has at least 90 % (95 % after it was lower)" in found["conditions"]
    assert found["computes_now"] is False
    for reason in ("you asked for it", "not plugged in", "battery 88 %"):
        assert reason in found["now"]
    found = document(run("", "--json", "--no-check", "--turn-on", "max_battery_celsius"))
    assert garage.saved()["energy"]["max_battery_celsius"] == 40
    assert len(found["obstacles"]) == 1


def test_one_of_several_cars_is_chosen_also_in_a_namespace(garage: Garage) -> None:
    garage.teslamate()
    garage.teslamate("teslamate/work/cars/2", display_name="Van \x1b[2J", battery_level="70")
    refused = garage.script()
    assert refused.exit_code == ExitCode.USAGE
    assert "Blue Thunder (1)" in refused.stderr
    assert garage.is_untouched()
    result, text = dialogue("teslamate", garage.broker, "9", "2", "y")
    assert "\x1b" not in result.output
    assert "Battery: 70 %" in text
    assert "Battery: 88 %" not in text
    assert {"base": "teslamate/work", "car": "2"}.items() <= garage.saved()["telemetry"][0].items()
    assert document(run("", "--json"))["source"]["car"] == "2"
    dialogue("", "", "1")
    assert garage.saved()["telemetry"][0]["car"] == "1"
    assert "base" not in garage.saved()["telemetry"][0]


def test_a_charger_stays_beside_the_car_unless_the_owner_drops_it(garage: Garage) -> None:
    garage.teslamate()
    with reporting(publishing(Evcc, garage.publisher)):
        assert garage.script(source="evcc").exit_code == 0
    dialogue("1", "", "", "")
    assert [one["profile"] for one in garage.saved()["telemetry"]] == ["evcc", "teslamate"]
    dialogue("1", "", "n", "")
    assert [one["profile"] for one in garage.saved()["telemetry"]] == ["teslamate"]


def test_an_unreachable_broker_gets_a_remedy_and_another_try(
    garage: Garage, tmp_path: Path
) -> None:
    garage.teslamate()
    (tmp_path / "down").mkdir()
    down = f"127.0.0.1:{Mosquitto(tmp_path / 'down').port}"
    failed = run("", "--source", "teslamate", "--broker", down)
    assert failed.exit_code == ExitCode.FAILED
    assert "cannot be reached: Connection refused. Check the address" in failed.stderr
    result, text = dialogue("", down, "later")
    assert (result.exit_code, "telemetry setup" in text) == (0, True)
    assert garage.is_untouched()
    result, text = dialogue("", "http://car:4000", down, "2", garage.broker, "y")
    assert "web pages and WebSockets cannot be used" in text
    assert garage.saved()["telemetry"][0]["port"] == garage.server.port


def test_a_silent_broker_gets_a_remedy_and_can_be_saved(garage: Garage) -> None:
    failed = garage.script("--wait", "1s")
    assert failed.exit_code == ExitCode.FAILED
    assert "nothing from TeslaMate has arrived. Check that TeslaMate is running" in failed.stderr
    assert garage.is_untouched()
    result, text = dialogue("", garage.broker, "save", "y", wait="1s")
    assert result.exit_code == 0, text
    assert "Nothing from TeslaMate has arrived, so the node stays paused" in text
    assert garage.saved()["telemetry"][0]["profile"] == "teslamate"


def test_a_password_is_asked_for_kept_in_a_file_and_sent_to_no_other_broker(
    garage: Garage, locked: Garage, tmp_path: Path
) -> None:
    result, text = dialogue("", locked.broker, "joe", "wrong", "", "", LOGIN[1], "y")
    assert result.exit_code == 0, text
    assert text.count("refused the connection") == 2
    secret = garage.home / garage.saved()["telemetry"][0]["password_file"]
    assert secret.read_text("utf-8") == LOGIN[1]
    assert stat.S_IMODE(secret.stat().st_mode) == 0o600
    again = run("", "--json")
    assert document(again)["source"]["has_password"]
    assert "rty!" not in result.output + again.output + garage.file.read_text("utf-8")

    twin = locked_broker(tmp_path / "twin")  # it would accept the password
    twin.start()
    try:
        failed = run("", "--broker", f"127.0.0.1:{twin.port}", "--user", "joe", "--wait", "1s")
    finally:
        twin.stop()
    assert "refused the connection" in failed.stderr
    assert secret.exists()

    garage.teslamate()
    assert garage.script().exit_code == 0
    assert not {"user", "password_file"} & garage.saved()["telemetry"][0].keys()
    assert not secret.exists()


def test_tls_checks_the_broker_and_takes_its_own_authority(garage: Garage, tmp_path: Path) -> None:
    certificates.make(tmp_path)
    authority = tmp_path / "127.0.0.1.pem"
    keys = f"certfile {authority}", f"keyfile {tmp_path / '127.0.0.1.key'}"
    (tmp_path / "tls").mkdir()
    server = Mosquitto(tmp_path / "tls", ("allow_anonymous true", *keys))
    server.start()
    try:
        plain = run("", "--source", "teslamate", "--broker", f"127.0.0.1:{server.port}")
        assert "whether it needs TLS" in plain.stderr
        address = f"mqtts://127.0.0.1:{server.port}"
        _, text = dialogue("", address, "", str(authority), "save", "y", wait="1s")
    finally:
        server.stop()
    assert "is not trusted" in text
    assert "The broker is reachable" in text
    assert {"tls": True, "ca_file": str(authority)}.items() <= garage.saved()["telemetry"][
        0
    ].items()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ((), "--source"),
        (("--source", "tesla", "--broker", "h"), "Choose from teslamate"),
        (("--source", "ovms", "--broker", "h"), "No car was found"),
        (("--source", "ovms", "--broker", "h", "--car", "a/b/EV1"), "such as joe/EV1"),
        (("--source", "evcc", "--broker", "h", "--car", "#"), "wildcard"),
        (("--source", "evcc", "--broker", "h", "--base", "+"), "wildcard"),
        (("--source", "evcc", "--broker", "h", "--turn-off", "slots"), "no rule 'slots'"),
        (("--source", "evcc", "--broker", "h", "--turn-on", "daily_mb"), "no rule 'daily_mb'"),
        (("--source", "evcc", "--broker", "h", "--user", "x" * 201), "at most 200"),
        (("--turn-on", "wifi_only", "--turn-off", "wifi_only"), "both on and off"),
    ],
)
def test_a_wrong_option_changes_nothing(garage: Garage, options: tuple[str], words: str) -> None:
    result = run("", "--no-check", *options)
    assert (result.exit_code, words in result.stderr) == (ExitCode.USAGE, True), result.stderr
    assert garage.is_untouched()


def test_a_computer_is_told_to_become_a_car_first(garage: Garage) -> None:
    garage.file.write_text('[energy]\nbased_on = "home"\n')
    assert "p2pfleet profile vehicle" in document(garage.script())["error"]["advice"]


def test_a_terminal_hides_the_password_and_ctrl_c_loses_nothing(locked: Garage) -> None:
    ours, theirs = pty.openpty()
    shown = bytearray()

    def after(words: str) -> None:
        start = len(shown)
        while words.encode() not in shown[start:]:
            assert select.select([ours], [], [], PATIENCE_S)[0], shown.decode()
            shown.extend(os.read(ours, 65536))

    command = [*COMMAND, "telemetry", "setup"]
    ends = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with subprocess.Popen(command, start_new_session=True, **ends) as process:
        try:
            steps = ("Number", ""), ("Broker [", locked.broker), ("User:", "joe")
            for words, answer in (*steps, ("Password:", LOGIN[1])):
                after(words)
                os.write(ours, f"{answer}\n".encode())
            after("Turn this rule off?")
            # Python's input() misses a signal that arrives between its prompt and its read.
            asking = psutil.Process(process.pid)
            wait_until("it reads", lambda: asking.status() == psutil.STATUS_SLEEPING)
            process.send_signal(signal.SIGINT)
            after("telemetry setup")
            assert process.wait(PATIENCE_S) == ExitCode.INTERRUPTED
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)
    assert b"88 %" in shown
    assert b"rty!" not in shown
    assert b"Traceback" not in shown
    assert locked.is_untouched()
