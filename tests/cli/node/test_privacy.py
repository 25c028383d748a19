"""``privacy``: the same table for everybody, with the values of the node that runs."""

from __future__ import annotations

from pathlib import Path

from p2pfleet.core.errors import ExitCode
from p2pfleet.core.wire.disclosures import DISCLOSURES, NEVER
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import PEER, FakeNode

HOUSE = """
[[telemetry]]
kind = "mqtt"
profile = "ovms"
host = "broker.example"
car = "joe/EV1"

[[telemetry]]
kind = "octopus"
product = "AGILE-1"
tariff = "E-1R-AGILE-1-C"

[[telemetry]]
kind = "machine"

[home_assistant]
host = "house.example"
"""


def test_without_a_node_it_tells_what_one_would(invoke: Invoke) -> None:
    result = invoke("privacy", "--json")
    assert result.exit_code == ExitCode.OK
    shown = document(result)
    assert shown["running"] is False
    assert shown["services"] == []
    assert shown["never"] == list(NEVER)
    assert [one["key"] for one in shown["tells"]] == [
        one.key for one in DISCLOSURES if not one.publishing
    ]
    assert {one["value"] for one in shown["tells"]} == {None}


def test_a_running_node_says_what_it_tells_now(invoke: Invoke, node: FakeNode) -> None:
    shown = {one["key"]: one for one in document(invoke("privacy", "--json"))["tells"]}
    assert shown["peer-id"]["value"] == PEER
    assert shown["addresses"]["value"] == [f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}"]
    assert shown["offer"]["value"] == ["volunteer", "units at once: 1"]
    assert "grade A" in shown["machine"]["value"]
    text = invoke("privacy").stdout
    assert PEER in text
    assert "To everybody on your LAN:" in text
    assert "mdns = false" in text


def test_services_are_named_with_what_they_learn(invoke: Invoke, home: Path) -> None:
    invoke("init", "--profile", "volunteer")
    with (home / "node.toml").open("a") as file:
        file.write(HOUSE)
    result = invoke("privacy", "--json")
    assert result.exit_code == ExitCode.OK, result.output
    services = document(result)["services"]
    assert [one["to"] for one in services] == [
        "broker.example:1883", "https://api.octopus.energy", "house.example:1883",
    ]  # fmt: skip
    assert "region" in services[1]["what"]
    assert "joe" not in result.stdout, "a picture of this may be shown to others"


def test_publishers_see_what_a_job_tells(invoke: Invoke) -> None:
    shown = document(invoke("privacy", "--publisher", "--json"))
    assert [one["key"] for one in shown["tells"]] == [
        one.key for one in DISCLOSURES if one.publishing
    ]
    text = " ".join(invoke("privacy", "--publisher").stdout.split())
    assert "the row's input, with the names of its arrays" in text
