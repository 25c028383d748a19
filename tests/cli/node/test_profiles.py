"""Choosing a profile at ``join``, and changing it later without losing settings or safety rules."""

from __future__ import annotations

import itertools
import os
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from p2pfleet.cli.main import cli
from p2pfleet.cli.node.control import _pause_lines
from p2pfleet.config.editing import edited, set_keys
from p2pfleet.config.machine_share import AGREEMENT_FILE
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import VEHICLE
from p2pfleet.node.data_dir import PROFILES
from p2pfleet.node.profiles import change_profile
from p2pfleet.node.project.joining.agreement import may_start
from p2pfleet.system import Memory
from p2pfleet.system.processes import is_root
from tests.cli.conftest import document
from tests.cli.fake_node import serving
from tests.support.cli.machine import machine, printed, project, sandbox

QUESTION = "What is this machine?"
TESLAMATE = '\n[[telemetry]]\nkind = "mqtt"\nprofile = "teslamate"\nhost = "127.0.0.1"\ncar = "1"\n'
EVCC = TESLAMATE.replace("teslamate", "evcc")


@pytest.fixture(autouse=True)
def eight_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    sandbox(monkeypatch, "A")
    machine(monkeypatch, 8, 16)
    monkeypatch.setattr("p2pfleet.node.profiles.usable_cores", lambda: 8)
    monkeypatch.setattr("p2pfleet.node.profiles.usable_memory", lambda: Memory(16 << 30, 0))


@pytest.fixture
def link(tmp_path: Path) -> str:
    return project(tmp_path)


@pytest.fixture
def cars_set_up(monkeypatch: pytest.MonkeyPatch) -> list[NodeConfig]:
    """The configuration at each call of the car's own questions."""
    found: list[NodeConfig] = []
    monkeypatch.setattr(
        "p2pfleet.cli.node.car_setup.set_up_car", lambda _, home: found.append(config(home))
    )
    return found


@pytest.fixture
def typed(home: Path, cars_set_up, monkeypatch: pytest.MonkeyPatch):
    for module in ("project.join", "node.agreement", "profile"):
        monkeypatch.setattr(f"p2pfleet.cli.{module}.can_ask", lambda output: not output.as_json)
    return lambda answers, *args: CliRunner().invoke(cli, list(args), input=answers)


def config(home: Path) -> NodeConfig:
    return load_config(None, data_dir=home)


def files(home: Path) -> dict[Path, bytes]:
    return {one: one.read_bytes() for one in home.rglob("*") if one.is_file()}


def choose(home: Path, more: str = "", **changes) -> None:
    """Change settings as the dashboard does, and append ``more``."""
    file = home / "node.toml"
    file.write_text(edited(file.read_text(), changes, config(home)) + more)


def words(text: str) -> str:
    return " ".join(text.split())


@pytest.mark.parametrize(
    ("answer", "is_car"), [("", False), ("Laptop", False), ("2", True), ("y\n3\n Car.", True)]
)
def test_a_new_machine_is_asked_what_it_is(typed, cars_set_up, home, link, answer, is_car) -> None:
    done = typed(f"{answer}\ny\n", "join", link, "--no-start")

    assert done.exit_code == 0, done.output
    assert (config(home).energy == VEHICLE, len(cars_set_up)) == (is_car, is_car)
    assert ("Pauses below 60 % charge" in done.stderr) == is_car


@pytest.mark.parametrize("flags", ["--agree", "--json", "--profile volunteer", "--profile worker"])
def test_a_scripts_line_is_not_asked(typed, link, flags) -> None:
    assert QUESTION not in typed("y\n", "join", link, "--no-start", *flags.split()).stderr


def test_a_car_stays_one_when_it_joins_again(typed, invoke, cars_set_up, home, link) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    invoke("leave")

    done = typed("y\n", "join", link, "--no-start")

    assert (done.exit_code, QUESTION in done.stderr) == (0, False)
    assert (config(home).energy, len(cars_set_up)) == (VEHICLE, 1)


@pytest.mark.parametrize("left", [False, True])
def test_join_applies_the_profile_that_was_asked_for(invoke, home, link, left) -> None:
    peer = document(invoke("join", link, "--agree", "--json"))["peer"]
    if left:
        invoke("leave")
    before = files(home)
    refused = invoke("join", link, "--profile", "vehicle")
    assert (refused.exit_code, files(home)) == (2, before), "the car's terms need their own yes"

    done = invoke("join", link, "--agree", "--profile", "vehicle", "--json")

    assert (document(done)["peer"], document(done)["profile"]) == (peer, "vehicle")
    assert (config(home).energy, config(home).slots) == (VEHICLE, 1)
    assert printed(done.stderr, "telemetry") == document(done)["next"].split()[1:]
    assert "--source" in invoke(*printed(done.stderr, "telemetry")).stderr


def test_the_other_commands_refuse_a_profile_that_they_would_not_apply(invoke, home, link) -> None:
    made = invoke("network", "new", "lab", "--no-upnp", "--data-dir", "owner", "--json")
    invitation = document(made)["invitation"]
    invoke("join", link, "--agree")
    invoke("leave")
    Path("about.md").write_text("Birds.")
    new = ["project", "new", "Birds", "--about", "about.md", "--contact", "a@b.org", "--closed"]
    before = files(home)

    for command in (["init"], ["network", "join", invitation], new):
        done = invoke(*command, "--profile", "vehicle", "--agree")
        assert (done.exit_code, files(home)) == (1, before), done.output

    assert invoke(*printed(done.stderr, "profile"), "--agree").exit_code == 0
    assert invoke("network", "join", invitation, "--profile", "vehicle").exit_code == 0
    assert config(home).energy == VEHICLE


@pytest.mark.parametrize(("first", "then"), list(itertools.permutations(PROFILES, 2)))
def test_an_unedited_profile_becomes_what_a_new_machine_gets(invoke, home, first, then) -> None:
    invoke("init", "--profile", first, "--agree")
    invoke("init", "--profile", then, "--agree", "--data-dir", "new")

    done = document(invoke("profile", then, "--agree", "--drop-car-rules", "--json"))

    kept = {"listen": config(home).listen} if first == "bootstrap" else {}
    fresh = replace(config(Path("new")), data_dir=home, file=home / "node.toml", **kept)
    assert config(home) == fresh
    assert (done["previous"], done["kept"], done["dropped"]) == (first, list(kept), [])
    assert document(invoke("profile", "--json"))["profile"] == then
    assert may_start(config(home))


def test_the_owners_settings_go_there_and_back(invoke, home, link) -> None:
    invoke("join", link, "--agree", "--name", 'Zoë "#1" \\ 🐦')
    set_keys(home, {"roles": ["volunteer", "bootstrap"], "listen": ["/ip4/0.0.0.0/tcp/5000"]})
    more = f'{EVCC}\n[meter]\ncurrency = "EUR"  # my own remark\n'
    night = [{"days": ["sat"], "start": "22:00", "end": "06:00"}]
    choose(
        home, more, slots=3, total_memory_mb=700, disk_mb=900, daily_mb=500, max_cpu_celsius=70,
        windows=night, not_subjects=["medicine"], keep_awake=True,
    )  # fmt: skip
    before, text = config(home), (home / "node.toml").read_text()

    done = document(invoke("profile", "vehicle", "--agree", "--json"))

    own = {"daily_mb": 500, "max_cpu_celsius": 70, "run_without_cpu_sensor": True}
    energy = replace(VEHICLE, **own, windows=before.energy.windows, keep_awake=True)
    cars = {"based_on": "vehicle", "unit_cpu_s": 600, "log_level": "warning"}
    assert config(home) == replace(before, energy=energy, **cars)
    assert Path(done["copy"]).read_text() == text
    choose(home, windows=[], daily_mb=400)  # the dashboard can edit the new file
    choose(home, windows=night, daily_mb=500)
    assert invoke("profile", "volunteer", "--agree", "--drop-car-rules").exit_code == 0
    assert tomllib.loads((home / "node.toml").read_text()) == tomllib.loads(text)


def test_no_setting_of_a_laptop_weakens_a_cars_rules(invoke, home, link) -> None:
    invoke("join", link, "--agree")
    weaker = {
        "min_soc_pct": 20, "floor_on_mains": False, "pause_on_drive": False, "daily_kwh_cap": 5,
        "max_battery_celsius": False, "max_cpu_celsius": 95,
    }  # fmt: skip
    choose(home, **weaker, reserve_range_km=150, session_kwh_cap=0.2)
    file = home / "node.toml"
    file.write_text(file.read_text().replace('based_on = "home"', 'based_on = "none"'))

    done = document(invoke("profile", "vehicle", "--agree", "--json"))

    assert config(home).energy == replace(VEHICLE, reserve_range_km=150, session_kwh_cap=0.2)
    assert done["dropped"] == sorted(f"energy.{key}" for key in (*weaker, "based_on"))


def test_a_publisher_has_no_slots_whatever_the_volunteer_had(invoke, home, link) -> None:
    invoke("join", link, "--agree")
    choose(home, slots=3)

    done = document(invoke("profile", "publisher", "--json"))

    assert (config(home).slots, done["dropped"]) == (0, ["slots"])


@pytest.mark.parametrize("command", ["join", "profile"])
def test_a_running_node_restarts_with_the_new_profile(invoke, home, link, command) -> None:
    invoke("join", link, "--agree")
    line = {"join": ["join", link, "--profile"], "profile": ["profile"]}[command]

    with serving(home) as node:
        node.answers |= dict.fromkeys(("restart", "reload_network"), lambda _: True)
        node.answers["settings"] = lambda _: {"file": str(home / "node.toml")}
        assert invoke(*line, "vehicle", "--agree").exit_code == 0

    assert len(node.of("restart")) == 1


@pytest.mark.parametrize("other", ["", EVCC])
def test_a_former_car_forgets_its_source(invoke, home, link, other) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    choose(home, TESLAMATE + other)

    done = document(invoke("profile", "volunteer", "--agree", "--drop-car-rules", "--json"))

    left = tomllib.loads((home / "node.toml").read_text()).get("telemetry")
    assert (left, done["dropped"]) == (tomllib.loads(other).get("telemetry"), ["telemetry"])


def test_a_former_car_gets_the_heat_limit_back(invoke, home, link) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    choose(home, max_cpu_celsius=False)

    invoke("profile", "volunteer", "--agree", "--drop-car-rules")

    assert config(home).energy.max_cpu_celsius == 85


def test_a_former_car_does_not_wait_for_a_cars_data(invoke, home, link) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    choose(home, reserve_range_km=150, pause_on_sentry=True, min_soc_pct=80, daily_kwh_cap=0.3)

    invoke("profile", "volunteer", "--agree", "--drop-car-rules")

    assert document(invoke("config", "check", "--json"))["warnings"] == []
    assert (config(home).energy.min_soc_pct, config(home).energy.daily_kwh_cap) == (40, 0.3)


@pytest.mark.parametrize("other", ["volunteer", "publisher"])
def test_a_cars_rules_end_only_on_the_owners_word(typed, invoke, home, link, other) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    before = files(home)

    for answers, *command in (
        ("y\ny\n", "join", link, "--profile", other),
        ("y\ny\n", "join", link, "--profile", other, "--agree"),
        ("y\ny\n", "init", "--profile", other, "--agree"),
        ("y\ny\n", "profile", other, "--agree"),
        ("y\ny\n", "profile", other, "--json"),
        ("\ny\n", "profile", other),
    ):
        assert (typed(answers, *command).exit_code > 0, files(home)) == (True, before), command
    assert "Do you agree" not in typed("y\n", "join", link, "--profile", other).stderr
    with pytest.raises(P2pfleetError, match="set up as a car"):
        change_profile(home, other)

    done = typed("y\ny\n", "profile", other)

    assert "no longer pauses for driving" in done.stdout
    assert not config(home).energy.pause_on_drive


def test_a_change_needs_a_yes_to_the_new_terms(typed, invoke, cars_set_up, home, link) -> None:
    invoke("join", link, "--agree")
    before = files(home)
    assert (
        "80 km" in document(invoke("profile", "vehicle", "--dry-run", "--json"))["terms"]["Battery"]
    )
    assert (invoke("profile", "vehicle", "--json").exit_code, files(home)) == (2, before)
    assert (typed("\n", "profile", "vehicle").exit_code, files(home)) == (1, before)

    done = typed("y\n", "profile", "vehicle")

    assert "Reserves 80 km of range" in done.stderr
    assert [one.energy for one in cars_set_up] == [VEHICLE]


def test_a_connected_car_is_not_asked_again(typed, invoke, cars_set_up, home, link) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    choose(home, TESLAMATE, max_battery_celsius=False)
    invoke("leave")

    done = typed("y\n", "join", link, "--no-start", "--profile", "vehicle")

    assert (cars_set_up, printed(done.stdout, "run")) == ([], ["run"])


def test_a_change_does_not_undo_a_withdrawal(invoke, home, link) -> None:
    invoke("join", link, "--agree")
    invoke("agreement", "withdraw")
    before = files(home)
    assert (invoke("profile", "vehicle", "--agree").exit_code, files(home)) == (2, before)


def test_a_folder_that_cannot_change_is_left_alone(invoke, home, link) -> None:
    assert "join LINK" in invoke("profile", "vehicle", "--agree").stderr
    worker = document(invoke("join", link, "--agree", "--profile", "worker", "--json"))["folder"]
    invoke("join", link, "--agree")
    with (home / "node.toml").open("a") as file:
        file.write("slots = \n")
    before = files(home)
    for folder, why in ((home, "line"), (worker, "belongs to a worker")):
        done = invoke("profile", "vehicle", "--agree", "--data-dir", folder)
        assert (done.exit_code, why in done.stderr, files(home)) == (2, True, before)


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda _: b'slots = 2\nenergy = {based_on = "home", daily_mb = 500}',
        lambda _: b'energy.daily_mb = 500\n"slots" = 2\nenergy.based_on = "home"\n',
    ],
)
def test_a_file_is_read_however_it_was_saved(invoke, home, link, saved) -> None:
    invoke("join", link, "--agree")
    choose(home, slots=2, daily_mb=500)
    file = home / "node.toml"
    file.write_bytes(saved(file.read_text()))

    assert invoke("profile", "vehicle", "--agree").exit_code == 0

    assert (config(home).slots, config(home).energy) == (2, replace(VEHICLE, daily_mb=500))


@pytest.mark.skipif(not is_root(), reason="wants root")
def test_a_change_under_sudo_leaves_the_files_to_the_services_account(invoke, home, link) -> None:
    invoke("join", link, "--agree")
    (home / "node.toml").rename("linked.toml")
    (home / "node.toml").symlink_to(Path("linked.toml").absolute())
    for one in (home, *home.iterdir()):
        os.chown(one, 12345, 12345)

    assert invoke("profile", "vehicle", "--agree").exit_code == 0

    assert {one.stat().st_uid for one in home.iterdir()} == {12345}
    assert ((home / "node.toml").is_symlink(), config(home).energy) == (True, VEHICLE)


def test_a_cars_terms_have_the_values_in_force(invoke, home, link) -> None:
    short = words(invoke("join", link, "--agree", "--profile", "vehicle").stderr)
    whole = words(document(invoke("agreement", "--json"))["text"])
    for term in (
        "parked, plugged in, awake and empty",
        "60 %",
        "80 km",
        "1 kWh a day",
        "whatever it costs",
    ):
        assert (term in short, term in whole) == (True, True), term
    meter = '\n[meter]\ncurrency = "EUR"\npack_price = 9000.0\npack_kwh = 60.0\n'
    choose(
        home, meter, min_soc_pct=72, reserve_range_km=False, max_price_per_kwh=0.25,
        never_wake_vehicle=False, max_battery_celsius=False, only_parked=False,
        pause_on_drive=False, daily_kwh_cap=False,
    )  # fmt: skip

    short = words(invoke("join", link, "--agree", "--data-dir", home, "--details").stderr)

    for term in (
        "below 72 % charge, and resumes at 77 %", "No range is reserved", "0.25 EUR per kWh",
        "0.1 EUR per kWh", "keep the car awake", "while the car is driven",
        "battery's temperature is not limited", "at most 0.5 kWh a stop",
    ):  # fmt: skip
        assert term in short
    assert "kWh a day" not in short


def test_a_car_that_agreed_to_the_released_text_goes_on(invoke, home, link) -> None:
    invoke("join", link, "--agree", "--profile", "vehicle")
    (home / AGREEMENT_FILE).write_text('{"version":1,"agreed":true,"by":"terminal","at_ms":1}')
    assert may_start(config(home))


def test_status_sends_a_car_without_a_source_to_the_set_up() -> None:
    paused = {"code": "unheard", "preference": "pause_on_drive", "sentence": "", "sources": []}

    assert "telemetry setup" in _pause_lines(paused)[0]
    assert "telemetry setup" not in "".join(_pause_lines(paused | {"preference": "wifi_only"}))
