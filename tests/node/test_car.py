"""Check a car's answers, edit its file, and word its rules, without a broker."""

from __future__ import annotations

import os
import re
import tomllib
from pathlib import Path

import pytest
from paho.mqtt.client import topic_matches_sub

from p2pfleet.adapters.telemetry.car_search import PRODUCTS, Car, CarSearch
from p2pfleet.adapters.telemetry.mqtt import PROFILES
from p2pfleet.adapters.telemetry.topics import place_in
from p2pfleet.config.editing import edited
from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import KINDS
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.rules.energy.words import RULES
from p2pfleet.node.car.answers import Answers, connection
from p2pfleet.node.car.labels import LABELS
from p2pfleet.node.car.rules_text import CONDITIONS, terms
from p2pfleet.node.car.trial import Trial
from p2pfleet.node.telemetry_setup import read_sources
from p2pfleet.resources import resource_path

VEHICLE = '[energy]\nbased_on = "vehicle"\n'
SAVED = f"""{VEHICLE}
[[telemetry]]  # in the garage
kind = "mqtt"
profile = "teslamate"
host = "Garage.lan"  # the old Pi
tls = true
user = "joe"
password_file = "secret"
cert_file = "own.pem"
key_file = "own.key"
keepalive_s = 20

# the meter comes next
[meter]
awake_w = 3.0
"""


def configured(folder: Path, text: str) -> NodeConfig:
    save_network(folder / "network.toml", NetworkFile(NetworkParameters("orchard", testnet=True)))
    (folder / "node.toml").write_bytes(text.encode())
    return load_config(None, data_dir=folder, read_sections=read_sources)


def save(config: NodeConfig, only: bool = False, **answers: str) -> str:
    given = Answers(**{"source": "teslamate", "broker": "new.lan"} | answers)
    Trial(connection(given, config), config).save({"max_battery_celsius": False}, only)
    return config.file.read_bytes().decode()


@pytest.mark.parametrize(
    ("typed", "where", "tls"),
    [
        (" Broker.lan ", "broker.lan:1883", False),
        ("192.0.2.1:1884", "192.0.2.1:1884", False),
        ("core-mosquitto:8883", "core-mosquitto:8883", True),
        ("mqtt://my_pi:8883/", "my_pi:8883", False),
        ("tcp://h:1883", "h:1883", False),
        ("MQTTS://h", "h:8883", True),
        ("ssl://h:1", "h:1", True),
        ("2001:db8::1", "[2001:db8::1]:1883", False),
        ("tls://[2001:db8::1]:9", "[2001:db8::1]:9", True),
    ],
)
def test_a_broker_is_read_as_other_programs_write_it(
    tmp_path: Path, typed: str, where: str, tls: bool
) -> None:
    broker = connection(Answers(source="evcc", broker=typed), configured(tmp_path, VEHICLE)).broker
    assert (broker.where, broker.tls) == (where, tls)


@pytest.mark.parametrize(
    "wrong",
    [
        *(
            {"broker": typed}
            for typed in (
                "", "mqtt://joe:hunter2@h", "joe:hunter2", "h:0", "h:65536", "ws://h", "a b", "h/x",
                "a..b", "x" * 64, "[h]", "h\r\nx", "h:１",
            )
        ),
        {"password": "hunter2"},
        {"user": "joe", "password": "hunter2\r\nx"},
        {"user": "joe", "password": "hunter2" * 1000},
        {"user": "joe\r\nx"},
    ],
    ids=lambda wrong: repr(wrong)[:40],
)  # fmt: skip
def test_a_wrong_answer_is_refused_without_repeating_a_password(
    tmp_path: Path, wrong: dict[str, str]
) -> None:
    answers = Answers(**{"source": "evcc", "broker": "h"} | wrong)
    with pytest.raises(P2pfleetError) as caught:
        connection(answers, configured(tmp_path, VEHICLE))
    assert caught.value.advice
    assert "hunter2" not in f"{caught.value.message} {caught.value.advice} {answers!r}"


@pytest.mark.parametrize(
    ("broker", "user", "kept"),
    [
        ("mqtts://garage.lan", "joe", True),
        ("garage.lan:8883", "joe", True),
        ("mqtts://garage.lan", "ann", False),
        ("mqtts://garage.lan.example", "joe", False),
        ("mqtts://garage.lan:8884", "joe", False),
        ("mqtt://garage.lan:8883", "joe", False),
    ],
)
def test_saved_secrets_are_used_only_for_their_broker_and_user(
    tmp_path: Path, broker: str, user: str, kept: bool
) -> None:
    answers = Answers(source="teslamate", broker=broker, user=user)
    found = connection(answers, configured(tmp_path, SAVED)).broker
    assert [bool(one) for one in (found.password_file, found.key_file)] == [kept, kept]


@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_another_broker_keeps_comments_other_keys_and_the_owners_own_password_file(
    tmp_path: Path, ending: str
) -> None:
    (tmp_path / "secret").write_text("old")
    text = save(configured(tmp_path, SAVED.replace("\n", ending)))
    assert re.findall("#[^\r\n]*", text) == re.findall("#.*", SAVED)
    source = {"kind": "mqtt", "profile": "teslamate", "host": "new.lan", "keepalive_s": 20}
    assert tomllib.loads(text)["telemetry"] == [source]
    assert tomllib.loads(text)["meter"] == {"awake_w": 3.0}
    assert (tmp_path / "secret").read_text() == "old"


EVCC = '[[telemetry]]\nkind = "mqtt"\nprofile = "evcc"\n# a note\n'
MACHINE = '[[telemetry]]\nkind = "machine"\n'


@pytest.mark.parametrize(
    ("text", "only", "expected"),
    [
        (VEHICLE.rstrip(), False, ["teslamate"]),
        ('energy.based_on = "vehicle"', False, ["teslamate"]),
        ('energy = { based_on = "vehicle" }', False, ["teslamate"]),
        (f"telemetry = []\n{VEHICLE}", False, ["teslamate"]),
        (f'telemetry = [{{ kind = "mqtt", profile = "evcc" }}]\n{VEHICLE}', True, ["teslamate"]),
        (f'telemetry = [{{ kind = "machine" }}]\n{VEHICLE}', False, [None, "teslamate"]),
        (f"{MACHINE}{VEHICLE}{EVCC}", False, [None, "evcc", "teslamate"]),
        (f"{MACHINE}{VEHICLE}{EVCC}", True, [None, "teslamate"]),
        (f"{EVCC}{SAVED}{MACHINE}", True, ["teslamate", None]),
        (f"{SAVED}{EVCC}{MACHINE}", True, ["teslamate", None]),
    ],
)
def test_every_layout_of_the_file_can_be_changed(
    tmp_path: Path, text: str, only: bool, expected: list[str | None]
) -> None:
    after = save(configured(tmp_path, text), only)
    assert [one.get("profile") for one in tomllib.loads(after)["telemetry"]] == expected
    assert tomllib.loads(after)["energy"]["max_battery_celsius"] is False
    assert sorted(re.findall("#.*", after)) == sorted(re.findall("#.*", text))


def test_a_new_key_is_not_captured_by_a_section_that_is_uncommented_later(tmp_path: Path) -> None:
    profile = resource_path("nodes", "vehicle", "node.toml").read_text("utf-8")
    text = edited(profile, {"min_soc_pct": 70}, configured(tmp_path, profile))
    assert tomllib.loads(text.replace("# [meter]", "[meter]"))["energy"]["min_soc_pct"] == 70


def test_a_refused_change_leaves_no_password_and_a_new_password_replaces_the_old(
    tmp_path: Path,
) -> None:
    replay = f'{VEHICLE}[[telemetry]]\nkind = "replay"\nfile = "day.jsonl"\n'
    with pytest.raises(P2pfleetError, match="only source"):
        save(configured(tmp_path, replay), user="joe", password="first")
    assert (tmp_path / "node.toml").read_text() == replay
    assert not list(tmp_path.glob("broker-password*"))
    text = save(configured(tmp_path, VEHICLE), user="joe", password="first")
    save(configured(tmp_path, text), user="joe", password="second")
    assert [one.read_text() for one in tmp_path.glob("broker-password*")] == ["second"]


@pytest.mark.skipif(getattr(os, "geteuid", lambda: 1)() != 0, reason="needs root")
def test_under_sudo_the_files_belong_to_the_services_account(tmp_path: Path) -> None:
    config = configured(tmp_path, VEHICLE)
    os.chown(tmp_path, 4242, 4242)
    save(config, user="joe", password="first")
    assert {one.stat().st_uid for one in (config.file, *tmp_path.glob("broker-*"))} == {4242}


def test_every_profile_can_be_set_up_and_every_value_and_rule_has_words(tmp_path: Path) -> None:
    assert PRODUCTS.keys() == PROFILES.keys()
    assert LABELS.keys() == KINDS.keys()
    never_pause = {"max_power_w", "cpu_percent", "dwell_s", "floor_on_mains"}
    own = 'power_source = "solar"\nwindows = [{ start = "22:00", end = "06:00" }]\n'
    own += 'pause_for_programs = ["kodi"]\n'
    conditions = terms(configured(tmp_path, f"[energy]\n{own}"), "")["conditions"]
    assert conditions == [
        "there is a solar surplus",
        "it is within your hours",
        "kodi is not running",
    ]
    assert RULES.keys() - CONDITIONS.keys() == {*never_pause, *tomllib.loads(own)}


@pytest.mark.parametrize("profile", PRODUCTS)
def test_a_search_can_receive_no_location(profile: str) -> None:
    places = (
        "teslamate/cars/1/location", "teslamate/home/cars/1/latitude", "telemetry/VIN1/v/Location",
        "ovms/joe/EV1/metric/v/p/latitude", "evcc/loadpoints/1/vehicleOdometer",
    )  # fmt: skip
    for wanted in CarSearch(profile, "").search.filters:
        assert "#" not in wanted
        assert place_in(wanted) is None
        assert not any(topic_matches_sub(wanted, topic) for topic in places)


def test_a_search_below_the_owners_base_topic_takes_it_literally() -> None:
    search = CarSearch("fleet-telemetry", "my.cars (new)")
    for topic in ("my.cars (new)/VIN1/v/Soc", "myXcars new/VIN2/v/Soc", "telemetry/VIN3/v/Soc"):
        search.search.found(topic, b"50")
    assert search.found == {Car("my.cars (new)", "VIN1"): ""}
