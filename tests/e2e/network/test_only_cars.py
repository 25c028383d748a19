"""A testnet whose entry points are all cars stays reachable after each has changed its address."""

import pytest

from p2pfleet.config.network_file import load_network
from tests.e2e.local import document
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def test_cars_that_have_all_moved_find_each_other(tmp_path):
    def testnet(*words):
        return document("testnet", *words, "--dir", tmp_path)

    before = testnet("up", "--nodes", "2", "--cars", "2")["nodes"]
    try:
        for number in "01":
            gone = testnet("drive", number)
            assert (gone["state"], gone["peers"], gone["address"]) == ("driving", 0, "")
        now = tuple(testnet("park", number)["address"] for number in "01")
        assert not {*now} & {node["address"] for node in before}
        wait_until("they meet", lambda: all(one["peers"] for one in testnet("status")["nodes"]))
        file = tmp_path / "network.toml"
        wait_until("a newcomer gets their addresses", lambda: load_network(file).bootstrap == now)
    finally:
        testnet("down")
