"""Each car profile with a real broker and a real node, followed with ``telemetry watch``."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.adapters.telemetry.devices import DEVICES, Device, Ovms
from tests.adapters.telemetry.heard import Publisher
from tests.adapters.telemetry.mosquitto import Mosquitto
from tests.e2e.local import COMMAND, affine_model, document, finished, inputs, p2pfleet
from tests.e2e.small_network import small_network
from tests.support.e2e.cars import broker, reporting  # noqa: F401 (a fixture)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

POLICY = """
[energy]
only_parked = true
only_plugged = true
min_soc_pct = 60
dwell_s = 0
stale_after_s = 5

[[telemetry]]
kind = "mqtt"
"""


@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=() if kind is Ovms else pytest.mark.long) for kind in DEVICES],
    ids=lambda kind: kind.config["profile"],
)
def test_a_node_computes_while_the_car_reports_also_after_a_restart(
    tmp_path: Path,
    broker: Mosquitto,  # noqa: F811
    kind: type[Device],
    request: pytest.FixtureRequest,
) -> None:
    publisher = Publisher(broker.port)
    request.addfinalizer(publisher.close)
    device = kind(lambda topic, text, retain: publisher._client.publish(topic, text, retain=retain))
    device.connect()
    keys = "".join(f'{key} = "{value}"\n' for key, value in kind.config.items())
    model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", 2)
    with small_network(tmp_path / "net") as net:
        car = net.volunteer(f"{POLICY}{keys}port = {broker.port}\n")
        watch = ("telemetry", "watch", "--data-dir", str(tmp_path / "net" / "volunteer-0"))
        command = [*COMMAND, *watch, "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as live:
            try:
                views = (json.loads(line) for line in live.stdout)
                assert next(views)["code"] == "unheard"
                with reporting(device):
                    assert finished(net.owner.client, net.submit(model, files))["settled"] == 2
                    view = next(one for one in views if one["code"] == "free")
                values = {one["sensor"]: one for one in view["sources"][0]["values"]}
                assert values["state_of_charge_pct"]["use"] == "ok"
                assert 66 <= values["state_of_charge_pct"]["value"] <= 90
                wait_until("the node pauses", lambda: car.status()["energy"]["code"] == "stale")
            finally:
                live.send_signal(signal.SIGINT)
                live.communicate()
        text = p2pfleet(*watch, "--once").stdout
        print(text)
        assert "no data on the car" in text
        assert "too old" in text

        car.node.stop()
        car.node.start()
        assert document(*watch, "--once")["action"] == "pause"
        with reporting(device):
            job = net.submit(model, files, name="again")
            assert finished(net.owner.client, job)["settled"] == 2
