"""Pairing, and a real node whose paired tabs compute; the tabs are scripted."""

from __future__ import annotations

import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.toml_file import ConfigError
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import Preferences
from p2pfleet.node.app import open_node
from p2pfleet.node.tabs import devices, own_browser
from p2pfleet.node.tabs.pairing import (
    CODE_MS,
    DEVICES_FILE,
    GUESSES_MAX,
    Code,
    Paired,
    devices_file,
)
from p2pfleet.runtime.executor import tab_slots
from p2pfleet.sandbox.faulty import flip
from p2pfleet.system import cpu_time
from tests.adapters.browser.scripted_tab import ScriptedTab, onnx_compute
from tests.sandbox.guarded import guarded
from tests.support.node.devices import (
    completes,
    config,
    loaded,
    paired,
    place_of,
    submit,
    two_nodes,
)
from tests.support.waiting import until


def listens(place: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(place) == 0


async def refusal(place: tuple[str, int], secret: str) -> str:
    await (tab := ScriptedTab(place, lambda model, inputs: b"", secret=secret)).run()
    return tab.refused


@pytest.fixture(autouse=True)
def _own_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "DEFAULT_DEVICES_PORT", 0)
    monkeypatch.setattr(devices, "LINGER_S", 0.2)


def test_a_code_works_once_and_only_in_time() -> None:
    code = Code(0)
    assert not code.redeem(code.text, CODE_MS)
    assert code.redeem(code.text.lower(), CODE_MS - 1)
    assert not code.redeem(code.text, 1)


def test_wrong_guesses_end_a_code_and_old_secrets_do_not() -> None:
    code = Code(0)
    for wrong in ["", "x" * 43] * 10 + ["00000000"] * (GUESSES_MAX - 1):
        assert not code.redeem(wrong, 0)
    assert code.is_open(0)
    assert not code.redeem("0000000\ud800", 0)
    assert not code.redeem(code.text, 0)


@pytest.mark.parametrize("name", ["x" * 41, "a\x1b[2J", "a\u202eb"])
def test_a_name_is_short_plain_text(name: str) -> None:
    with pytest.raises(P2pfleetError, match="at most 40 printable"):
        Code(0, name)


@guarded()
async def test_a_device_is_paired_returns_after_a_restart_and_is_removed(tmp_path: Path) -> None:
    async with open_node(config(tmp_path)) as node, trio.open_nursery() as nursery:
        assert (await node.call("devices"))["url"] is None
        made = await node.call("device_pair", name="phone")
        place = place_of(made["url"])
        assert made["url"] == f"http://127.0.0.1:{place[1]}/#code={made['code']}"
        assert await refusal(place, "") == devices.UNKNOWN
        tab = ScriptedTab(place, onnx_compute(), secret=made["code"])
        nursery.start_soon(tab.run)
        await until(lambda: tab.secret != made["code"])
        assert await refusal(place, made["code"]) == devices.UNKNOWN
        told = json.dumps(await node.call("status")) + (tmp_path / DEVICES_FILE).read_text()
        assert tab.secret not in told
        tab.close()
    assert not listens(place)
    async with open_node(config(tmp_path)) as node, trio.open_nursery() as nursery:
        await until(lambda: listens(place))
        first, second = (ScriptedTab(place, onnx_compute(), secret=tab.secret) for _ in "12")
        nursery.start_soon(first.run)
        await until(lambda: node.machine.workers.tabs.present)
        nursery.start_soon(second.run)
        await until(lambda: first.refused == devices.REPLACED)
        (device,) = (await node.call("devices"))["paired"]
        assert (device["name"], device["state"]) == ("phone", "ready")

        await node.call("device_pair")
        await node.call("device_remove", device="phone")
        await until(lambda: second.refused == devices.REMOVED)
        assert await refusal(place, tab.secret) == devices.UNKNOWN
        await node.call("device_pair_cancel")
        await until(lambda: not listens(place))
    assert devices_file(tmp_path).load().devices == []


@guarded()
async def test_pairing_says_what_prevents_it(tmp_path: Path) -> None:
    async with open_node(config(tmp_path / "p", slots=0)) as node:
        with pytest.raises(P2pfleetError, match=r'not a volunteer.*Add "volunteer"'):
            await node.call("device_pair")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        wanted = DevicesConfig(port=taken.getsockname()[1], url="https://node.example.org/")
        async with open_node(config(tmp_path / "v", devices=wanted)) as node:
            with pytest.raises(P2pfleetError, match=r"cannot listen.*devices_port"):
                await node.call("device_pair")
            taken.close()
            assert (await node.call("device_pair"))["url"].startswith(f"{wanted.url}#code=")


@pytest.mark.parametrize("url", [None, "https://node.example.org/"])
@guarded()
async def test_only_a_device_beyond_the_lan_counts_as_traffic(tmp_path: Path, url) -> None:
    settings = config(tmp_path, devices=DevicesConfig(url=url))
    async with open_node(settings) as node, trio.open_nursery() as nursery:
        code = (await node.call("device_pair"))["code"]
        place = ("127.0.0.1", node.machine.devices._port)
        nursery.start_soon(ScriptedTab(place, onnx_compute(), secret=code).run)
        await until(lambda: node.machine.workers.tabs.present)
        node.machine.workers.tabs.present[0].transfer(10**6)
        assert (node.machine.traffic.total_bytes >= 10**6) == bool(url)
        nursery.cancel_scope.cancel()


@pytest.mark.e2e
@guarded()
async def test_tabs_alone_complete_a_job_though_one_closes_and_the_node_pauses(tmp_path: Path):
    policy = Preferences(dwell_s=0)
    only = DevicesConfig(only=True)
    async with two_nodes(tmp_path, devices=only, energy=policy) as (publisher, volunteer, nursery):
        job = await submit(publisher, tmp_path)
        status = await volunteer.call("status")
        assert "none is ready" in status["reason"]
        assert status["sandbox"]["backend"]["name"] == "browser"
        released = "batches", "contrib_ops", "full_optimization", "many_tensors"
        assert status["accepts"] == sorted((*released, "float_products", "unfused"))
        theirs = (await publisher.call("status"))["sandbox"]["numeric_class"]
        assert status["sandbox"]["numeric_class"] != theirs

        running = []

        async def endless(model: bytes, inputs: bytes) -> bytes:
            running.append(inputs)
            try:
                await trio.sleep_forever()
            finally:
                running.clear()

        stuck = await paired(volunteer, nursery, endless)
        await until(lambda: running)
        await volunteer.call("pause")
        await until(lambda: not running and "paused" in stuck.shown.lower())
        await volunteer.call("resume")
        await until(lambda: running and not stuck.shown)
        stuck.close()
        tab = await paired(volunteer, nursery)
        await completes(publisher, job)
        assert tab.items >= 24
        units = [one["units"] for one in (await volunteer.call("devices"))["paired"]]
        assert units[0] == 0 < units[1]
    assert [one.units for one in devices_file(tmp_path / "v").load().devices] == units


@pytest.mark.e2e
@pytest.mark.parametrize(("url", "counted_s"), [(None, 1000), ("https://node.example.org/", 0)])
@guarded()
async def test_a_tab_on_this_machine_is_not_another_program(tmp_path, monkeypatch, url, counted_s):
    now_s = [0.0]
    delegated = cpu_time.DelegatedTime(lambda: now_s[0])
    for module in (cpu_time, tab_slots):
        monkeypatch.setattr(module, "DELEGATED", delegated)
    honest, before_s = onnx_compute(), cpu_time.own_cpu_s()

    def compute(model: bytes, inputs: bytes) -> bytes:
        now_s[0] = 1000.0
        return honest(model, inputs)

    settings = DevicesConfig(only=True, url=url)
    async with two_nodes(tmp_path, devices=settings) as (publisher, volunteer, nursery):
        code = (await volunteer.call("device_pair"))["code"]
        place = ("127.0.0.1", volunteer.machine.devices._port)
        nursery.start_soon(ScriptedTab(place, compute, secret=code).run)
        await completes(publisher, await submit(publisher, tmp_path))
    now_s[0] += 1000

    assert delegated.total_s() == counted_s
    assert (cpu_time.own_cpu_s() - before_s) // 1000 * 1000 == counted_s


def test_only_an_address_of_this_machine_is_its_own() -> None:
    addresses = ("127.0.0.1", "192.0.2.1", "")
    assert [devices._is_own(address) for address in addresses] == [True, False, False]


@pytest.mark.e2e
@guarded()
async def test_a_wrong_tab_beside_a_native_slot_costs_nothing(tmp_path: Path) -> None:
    honest = onnx_compute()
    async with two_nodes(tmp_path, slow_s=0.1) as (publisher, volunteer, nursery):
        wrong = await paired(volunteer, nursery, lambda *unit: flip(honest(*unit)))
        await completes(publisher, await submit(publisher, tmp_path, audit=1.0, batch=1))
        assert wrong.items > 0
        assert (await volunteer.call("devices"))["paired"][0]["units"] == 0


def test_devices_are_listed_and_removed_without_a_node(tmp_path: Path) -> None:
    stored = Paired()
    for name in ("phone", "phone", "car"):
        stored.add(name, 0)
    devices_file(tmp_path).save(stored)

    def run(*words: str) -> Any:
        done = CliRunner().invoke(cli, ["devices", *words, "--json", "--data-dir", str(tmp_path)])
        return json.loads(done.stdout)

    assert "several" in run("remove", "phone")["error"]["message"]
    assert run("remove", stored.devices[0].id)["removed"]["name"] == "phone"
    assert [(one["name"], one["state"]) for one in run()["paired"]] == [
        ("phone", "away"),
        ("car", "away"),
    ]
    assert run("pair")["error"]["code"] == 4


@pytest.mark.parametrize(
    "line", ['devices_url = "node.example.org"', 'devices_listen = "lan"', 'devices_key = "k.pem"']
)
def test_a_wrong_key_is_named(tmp_path: Path, line: str) -> None:
    with pytest.raises(ConfigError, match=line.split(maxsplit=1)[0]):
        loaded(tmp_path, line)


@pytest.mark.parametrize(("total_mb", "browser_mb"), [(8192, 2560), (3072, 1024)])
def test_the_gpus_browser_has_its_memory_out_of_the_total(tmp_path, total_mb, browser_mb) -> None:
    found = loaded(tmp_path, f"gpu = true\nslots = 8\ntotal_memory_mb = {total_mb}")
    assert (found.browser_mb, found.units_memory_mb) == (browser_mb, total_mb - browser_mb)


@pytest.mark.parametrize(
    ("browser", "text", "why"),
    [
        (None, "", "apt-get install chromium"),
        ("chromium", "total_memory_mb = 2048", "total_memory_mb to 3072"),
        ("chromium", 'roles = ["publisher"]', "not a volunteer"),
    ],
)
def test_run_gpu_refuses_with_the_remedy(tmp_path, monkeypatch, browser, text, why) -> None:
    monkeypatch.setattr(own_browser, "find_chromium", lambda: browser)
    monkeypatch.setattr("p2pfleet.cli.node.run.run_node", lambda *args, **how: False)
    loaded(tmp_path, text)
    done = CliRunner().invoke(cli, ["run", "--gpu", "--data-dir", str(tmp_path)])
    assert (done.exit_code, why in done.stderr) == (2, True)


@guarded()
async def test_only_its_own_browser_reaches_the_server_for_the_gpu(tmp_path, monkeypatch) -> None:
    urls: list[str] = []

    @asynccontextmanager
    async def browser(tabs: list[str], *_: Any) -> AsyncIterator[None]:
        urls.extend(tabs)
        yield

    monkeypatch.setattr(own_browser, "browser_obstacle", lambda config: None)
    monkeypatch.setattr("p2pfleet.node.tabs.own_pages.run_chromium", browser)
    monkeypatch.setattr(own_browser, "current_chromium", lambda traffic: "chromium")
    monkeypatch.setattr(own_browser, "fetch_engine", dict)
    async with open_node(config(tmp_path, devices=DevicesConfig(gpu=True))) as node:
        node.machine.tabs.slots.browser.ask()
        await until(lambda: urls)
        assert place_of(urls[0])[0] == "127.0.0.1"
        assert "own browser" in await refusal(place_of(urls[0]), "")


@guarded()
async def test_a_gpu_that_fails_its_probe_leaves_its_memory_to_the_native_slots(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(own_browser.OwnBrowser, "run", AsyncMock())
    whole = {"memory_mb": 8192, "total_memory_mb": 8192, "devices": DevicesConfig(gpu=True)}
    async with open_node(config(tmp_path, **whole).with_room_for_gpu()) as node:

        async def memory_after(passed: bool) -> tuple[int, int, int]:
            await node.machine.browser._record({"adapter": "", "passed": passed, "verdict": ""})
            limits, core = (await node.call("status"))["limits"], node.machine.nodes[0].driver.node
            return limits["memory_mb"], limits["total_memory_mb"], core.consent.total_memory_mb

        beside_gpu = await memory_after(True)
        assert await memory_after(False) == (8192, 8192, 8192)
        assert await memory_after(True) == beside_gpu
        assert max(beside_gpu) < 8192
