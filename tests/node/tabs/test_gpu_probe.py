"""The probe's verdicts and their consequences. A native child stands in for the GPU."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import numpy as np
import onnx
import psutil
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from p2pfleet.cli.main import cli
from p2pfleet.cli.node.control import gpu_work_text
from p2pfleet.config.devices import DevicesConfig
from p2pfleet.core.model.energy import Preferences
from p2pfleet.core.model.needs import GENERATION
from p2pfleet.core.rules.tabs import browser_bytes, unfit_for_own_browser
from p2pfleet.node.app import open_node
from p2pfleet.node.tabs import gpu_probe, own_browser
from p2pfleet.node.tabs.gpu_probe import LIMITS, OPTIONS, SOFTWARE_VARIABLE
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.node.tabs.probe_model import ProbeModel
from p2pfleet.ports.sandbox import ExecutionFault, RemoteModel
from p2pfleet.ports.tabs import GpuAdapter, Unsuited
from p2pfleet.runtime.executor.tab_slots import TabSlots
from p2pfleet.sandbox import open_executors
from p2pfleet.sandbox.inside.generation.names import BIAS, POSITIONS
from p2pfleet.sandbox.reader import ModelReader
from tests.adapters.browser.gateway import fault_of
from tests.core.samples import manifest
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.support.generation.long_texts import phi
from tests.support.generation.loop import CONFIG
from tests.support.node.devices import config
from tests.support.node.own_browser import CARD, NativeTab, _short_waits, browser  # noqa: F401
from tests.support.waiting import until

GIB = 2**30


def attending(**attributes):
    def change(data):
        model = onnx.load_from_string(data)
        node = next(one for one in model.graph.node if one.op_type == "GroupQueryAttention")
        node.attribute.extend(onnx.helper.make_attribute(*pair) for pair in attributes.items())
        return model.SerializeToString()

    return change


def ignoring(name):
    def change(data):
        model = onnx.load_from_string(data)
        for node in model.graph.node:
            node.input[:] = ["" if one == name else one for one in node.input]
        return model.SerializeToString()

    return change


@guarded()
async def test_only_a_real_adapter_that_gives_the_native_values_passes(monkeypatch):
    monkeypatch.delenv(SOFTWARE_VARIABLE, raising=False)
    async with open_executors(CONFIG) as executors:
        for how, verdict in (
            ({}, "it gave the known values"),
            ({"change": attending(local_window_size=256)}, "it computes wrongly"),
            ({"change": attending(softcap=100.0)}, "it computes wrongly"),
            ({"change": ignoring(POSITIONS)}, "it computes wrongly"),
            ({"change": ignoring(BIAS)}, "it computes wrongly"),
            ({"adapter": GpuAdapter("swiftshader", software=True)}, "it is a software adapter"),
            ({"adapter": GpuAdapter("", software=False)}, "the browser finds no GPU"),
        ):
            found = await gpu_probe.probe(NativeTab(executors.own, **how), executors.own)
            assert (found["passed"], found["verdict"][: len(verdict)]) == (not how, verdict)
        monkeypatch.setattr(gpu_probe, "KNOWN", (np.nan, *gpu_probe.KNOWN[1:]))
        assert not (await gpu_probe.probe(NativeTab(executors.own), executors.own))["passed"]


def test_doctor_prints_the_adapter_the_verdict_and_the_rate(tmp_path, monkeypatch):
    @asynccontextmanager
    async def gpu_tab(folder):
        async with open_executors(CONFIG) as executors:
            yield NativeTab(executors.own)

    monkeypatch.setattr("p2pfleet.doctor.gpu.gpu_tab", gpu_tab)
    monkeypatch.setattr(gpu_probe, "RATE_S", 0)
    done = CliRunner().invoke(cli, ["doctor", "--gpu", "--json", "--data-dir", str(tmp_path)])
    seen = {one["check"]: one["seen"] for one in json.loads(done.stdout)["checks"]}
    assert (seen["GPU adapter"], seen["GPU probe"][:6]) == ("a card", "passed")
    assert "0.25 million int4 weights" in seen["GPU rate"]


def verdict(text):
    return {"adapter": "a card", "passed": text == "right", "verdict": text}


@guarded()
async def test_status_gives_the_share_of_the_work_or_the_reason(tmp_path):
    settings, slots = config(tmp_path, devices=DevicesConfig(gpu=True)), TabSlots(None)
    own = own_browser.OwnBrowser(lambda: settings, OwnTabs(slots, Mock()), None, None)

    def text():
        return gpu_work_text(own.view()["gpu_work"])

    assert "not been tested" in text()
    own.probe = verdict("wrong")
    assert "did not pass" in text()
    own.probe = verdict("right")
    assert text().startswith("none: no job")
    slots.all_units, slots.browser.gpu_units = 8, 7
    assert own.view()["gpu_work"] == {"units": 7, "all_units": 8, "share": 0.875, "reason": None}
    slots.browser.declined[b"job"] = "it is private"
    assert text() == "87.5 % since the start: 7 of 8 units; for a job, it is private"


@guarded()
async def test_a_node_offers_generation_only_while_its_gpu_passes(tmp_path, browser, monkeypatch):  # noqa: F811
    texts = "the browser finds no GPU", "right", "right", gpu_probe.WRONG
    monkeypatch.setattr(own_browser, "probe", probe := AsyncMock(side_effect=map(verdict, texts)))
    monkeypatch.setattr(own_browser, "REPROBE_S", 0.5)
    browser.may_start, devices = False, DevicesConfig(browser=True, gpu=True)
    async with open_node(
        config(tmp_path / "v", devices=devices, energy=Preferences(dwell_s=0))
    ) as node:
        core, slots = node.job_service.driver.node, node.machine.tabs.slots
        await until(lambda: browser.starts)
        assert GENERATION not in core.consent.accepts
        slots.browser.ask()
        browser.may_start = True
        await until(lambda: GENERATION in core.consent.accepts and slots.present)
        (slot,) = slots.present
        assert await slot.probe() == "a card"
        for _ in range(2):  # as after an update of the driver
            with pytest.raises(Unsuited, match="wrongly"):
                await slot.probe()
        assert (GENERATION in core.consent.accepts, probe.await_count) == (False, 4)


@guarded()
async def test_the_loop_of_a_remote_model_has_no_onnxruntime_and_sends_only_what_is_admitted():
    async def call(bundle):
        (child,) = (one for one in psutil.Process().children() if "alone,remote" in one.cmdline())
        assert not any("onnxruntime" in one.path for one in child.memory_maps())
        raise ExecutionFault("unsuited", "it has reached the browser")

    nameless = onnx.load_from_string(phi("optimum"))
    for node in nameless.graph.node:
        node.name = ""
    for model, why in (
        (ProbeModel().data, "reached the browser"),
        (phi("optimum"), "reached the browser"),
        (nameless.SerializeToString(), "Cos imprecisely"),
        (attending(softcap=0.0)(ProbeModel().data), "reached the browser"),
        (attending(softcap=50.0)(ProbeModel().data), "uses softcap"),
        (attending(causal=0)(ProbeModel().data), "uses causal"),
        (models.external_data("/etc/passwd"), "one file"),
        (models.doubling(), "not a text decoder"),
    ):
        job = await ModelReader(CONFIG, None).start_remote(
            model, LIMITS, OPTIONS, RemoteModel(call, 1)
        )
        assert why in (await fault_of(job.load())).reason


@pytest.mark.parametrize(
    ("needs", "weights", "why"),
    [
        (("weights",), 3.5 * GIB, ""),
        (("weights",), 3.5 * GIB + 1, "3,584 MiB"),
        (("weights", "generation", "drafts", "masks_2"), 4 * GIB, ""),
        (("weights", "generation", "drafts"), 4 * GIB + 1, "4,096 MiB"),
        (("generation",), 0, "token for token"),
        (("generation", "drafts", "in_place"), 0, ""),
        (("generation", "drafts", "states"), 0, "layers with a state"),
        (("contrib_ops", "state_ops"), 0, "layers with a state"),
        (("all_contrib_ops",), 0, "all_contrib_ops"),
    ],
)
def test_which_jobs_suit_the_own_browser(needs, weights, why):
    terms = replace(manifest(), limits=replace(LIMITS, memory_bytes=8 * GIB))
    found = unfit_for_own_browser(terms, needs, int(weights))
    assert (why in found, bool(found)) == (True, bool(why))


def test_separate_weights_count_twice_and_no_limit_counts_beyond_the_engines():
    assert browser_bytes(GIB, 10, 0) == GIB + 20
    assert browser_bytes(3 * GIB, 0, 2 * GIB) == 4.5 * GIB
    assert browser_bytes(8 * GIB, 0, GIB) == 4 * GIB
