"""A running node adopts a car's set-up, from the command and from its control methods."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import P2pfleetError
from tests.adapters.telemetry.devices import TeslaMate
from tests.adapters.telemetry.heard import Publisher
from tests.adapters.telemetry.mosquitto import Mosquitto
from tests.e2e import local
from tests.e2e.small_network import LOOPBACK, NETWORK
from tests.support.e2e.cars import broker, publishing, reporting  # noqa: F401 (a fixture)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

RULES = "[energy]\nonly_parked = true\nmax_battery_celsius = 40\ndwell_s = 0\n"


def test_a_node_restarts_for_a_new_source_and_not_for_a_rule(
    tmp_path: Path,
    broker: Mosquitto,  # noqa: F811
) -> None:
    home, address = tmp_path / "car", f"127.0.0.1:{broker.port}"
    home.mkdir(mode=0o700)
    save_network(home / "network.toml", NETWORK)
    (home / "node.toml").write_text(RULES)
    with (
        closing(Publisher(broker.port)) as publisher,
        reporting(publishing(TeslaMate, publisher)),
        local.node(home, "run", "--data-dir", home, "--listen", LOOPBACK) as node,
    ):
        call = node.client.call

        def energy() -> Any:
            with suppress(P2pfleetError):
                return call("status")["energy"]
            return {}

        answers = {"source": "teslamate", "broker": address}
        with pytest.raises(P2pfleetError, match="unknown field"):
            call("car_try", answers=answers | {"user": "joe", "password_file": "node.toml"})
        replaced, _ = (call("car_try", answers=answers) for _ in range(2))
        wait_until("values arrive", lambda: call("car")["trial"]["stage"] == "reporting")
        with pytest.raises(P2pfleetError, match="no longer open"):
            call("car_save", trial=replaced)
        assert (home / "node.toml").read_text() == RULES

        setup = ("telemetry", "setup", "--data-dir", home)
        assert local.document(*setup, "--source", "teslamate", "--broker", address)["applied"]
        wait_until("one rule is left", lambda: energy().get("preference") == "max_battery_celsius")
        assert local.document(*setup, "--turn-off", "max_battery_celsius")["applied"]
        assert energy()["code"] == "free"
        assert node.log().count("settings have changed") == 1
