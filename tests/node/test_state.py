"""A running node's status and log give the same reason, and its settings can lift it."""

import logging

import pytest
import trio

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import load_config
from p2pfleet.node import service
from p2pfleet.node.app import open_node
from p2pfleet.node.tabs.own_browser import OwnBrowser
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.runtime import activity
from tests.sandbox.guarded import guarded
from tests.support.node.devices import NETWORK, config
from tests.support.waiting import until

CAR = """listen = ["/ip4/127.0.0.1/tcp/0"]
mdns = false
[energy]
only_parked = true
wifi_only = false
pause_on_sentry = true
"""


@pytest.mark.e2e
@guarded()
async def test_the_log_follows_the_status_from_reason_to_reason(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(activity, "LOOK_S", 0.02)
    caplog.set_level(logging.INFO, activity.log.name)
    save_network(tmp_path / "network.toml", NETWORK)
    (tmp_path / "node.toml").write_text(CAR)

    async def agreed():
        state = (await node.call("status"))["state"]
        await until(lambda: caplog.messages[-1:] == [state["sentence"]])
        return state

    async with open_node(load_config(None, data_dir=tmp_path)) as node:
        for setting in ("only_parked", "pause_on_sentry"):
            state = await agreed()
            assert (state["kind"], state["setting"]) == ("paused", setting)
            assert (await node.call("configure", **{setting: False}))["values"][setting] is False
        assert (await agreed())["sentence"] == "idle: no peer is connected yet"

        assert "restart" in (await node.call("configure", unit_cpu_s=7200))["warnings"][-1]
        node.machine.restarts = True
        await node.call("configure", disk_mb=500)
        assert node.machine.restarting


@pytest.mark.e2e
@guarded()
async def test_a_job_that_the_browser_skips_is_the_reason(tmp_path, monkeypatch):
    skips = "it needs 900 MiB of memory; the limit is 400 MiB"
    monkeypatch.setattr(OwnBrowser, "run", lambda _: trio.Event().wait())
    monkeypatch.setattr(OwnBrowser, "view", lambda _: {"skips": skips})
    monkeypatch.setattr(OwnTabs, "lacking", False)
    monkeypatch.setattr(service, "idle_reason", lambda _: activity.NO_UNIT)

    async with open_node(config(tmp_path, devices=DevicesConfig(browser=True))) as node:
        state = node.machine.state()

    assert (state["sentence"].endswith(skips), state["setting"]) == (True, "total_memory_mb")
