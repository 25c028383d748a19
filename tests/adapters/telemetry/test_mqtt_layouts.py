"""Sources whose topics or timing differ from the usual ones."""

from unittest.mock import Mock

import pytest
from paho.mqtt.client import topic_matches_sub

from p2pfleet.adapters.telemetry import mqtt
from p2pfleet.adapters.telemetry.car_search import CarSearch


@pytest.mark.parametrize("prefix", ["ovms/joe/EV1", "ovms//EV1", "ovms/EV1"])
def test_the_ovms_module_that_the_search_finds_is_read(prefix):
    topic, cars = f"{prefix}/metric/v/b/soc", CarSearch("ovms", "")
    assert any(topic_matches_sub(one, topic) for one in cars.search.filters)
    cars.search.found(topic, b"80")
    (car,) = cars.found
    source = mqtt.MqttSource(profile="ovms", base=car.base, car=car.car)
    assert topic in mqtt.profile_of(source).topics


@pytest.mark.parametrize("count", [1, 5, 30])
def test_a_loadpoint_of_evcc_is_fresh_until_it_misses_its_turn(count):
    listener = Mock()
    profile = mqtt.profile_of(mqtt.MqttSource(profile="evcc"))
    handlers = mqtt._Hearing(profile, listener, set()).handlers()
    handlers["evcc/loadpoints"](b"%d" % count, True)
    handlers["evcc/loadpoints/1/connected"](b"true", False)
    fresh = []
    for _ in range(count + 1):
        listener.reset_mock()
        handlers["evcc/loadpoints/1/chargePower"](b"11000", False)
        fresh.append(any(one.args[0] == "is_cable_connected" for one in listener.say.mock_calls))
    assert fresh == [True] * (count - 1) + [False, False]
