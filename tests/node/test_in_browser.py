"""A volunteer on a system without the Linux sandbox: the code of Windows and macOS, on Linux."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
import pytest
import trio
from click.testing import CliRunner
from msgspec.structs import replace

from p2pfleet.adapters.browser import engine, find_chromium
from p2pfleet.cli.main import cli
from p2pfleet.cli.node import agreement
from p2pfleet.config.devices import DevicesConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.needs import CLASS, GENERATION
from p2pfleet.node import machine
from p2pfleet.node.app import open_node
from p2pfleet.node.tabs import own_browser
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.views.idle import idle_reason
from p2pfleet.sandbox import selector
from tests.adapters.browser.real_tab import CACHE, ENGINE
from tests.sandbox import models
from tests.sandbox.guarded import ended, guarded
from tests.support.node.devices import completes, config, paired, submit
from tests.support.node.own_browser import leave_linux
from tests.support.waiting import until

__all__ = ["leave_linux"]

DIGITS = Path(__file__).parents[2] / "testnet" / "jobs" / "digits" / "digits.onnx"
LIMITS = Limits(2**29, 10_000, 2**20)


@asynccontextmanager
async def two_nodes(
    folder: Path, leave_linux: Any, settings: Callable[[Any], dict[str, Any]]
) -> AsyncIterator[tuple[Any, Any, list[bytes], trio.Nursery]]:
    async with open_node(config(folder / "p", slots=0)) as publisher:
        unconfined = leave_linux()
        theirs = config(folder / "v", publisher.addresses[0], **settings(publisher.peer))
        async with open_node(theirs) as volunteer, trio.open_nursery() as nursery:
            await until(publisher.job_service.driver.node.membership.volunteers)
            yield publisher, volunteer, unconfined, nursery
            nursery.cancel_scope.cancel()


async def offer(publisher: Any, volunteer: Any) -> tuple[str, ...]:
    offers = publisher.job_service.driver.node.membership.offers
    await until(lambda: volunteer.peer in offers)
    return offers[volunteer.peer][1].accepts


@guarded()
async def test_the_reader_agrees_with_onnxruntime_and_executes_nothing(leave_linux) -> None:
    samples = (DIGITS.read_bytes(), models.gelu(), models.matmul())
    async with selector.open_executors(volunteer=False) as linux:
        expected = [(await linux.own.load(model, LIMITS)).signature for model in samples]
    unconfined = leave_linux()
    async with selector.open_executors() as executors:
        for model, signature in zip(samples, expected, strict=True):
            child = await executors.strangers.load(model, LIMITS)
            assert child.signature == signature
        with pytest.raises(ExecutionFault):
            await child.execute(models.bundle(x=np.ones((1, 16), np.float32)))
        for model in (b"junk", models.external_data("weights.bin")):
            with pytest.raises(ExecutionFault, match=r"^model"):
                await executors.strangers.load(model, LIMITS)
    assert not unconfined


@pytest.mark.e2e
@guarded()
async def test_a_strangers_model_runs_only_in_a_tab(tmp_path: Path, leave_linux) -> None:
    """The publisher is on the allow list, which gives no trust."""
    async with two_nodes(tmp_path, leave_linux, lambda peer: {"work": Choice(allow=(peer,))}) as (
        publisher, volunteer, unconfined, nursery,
    ):  # fmt: skip
        job = await submit(publisher, tmp_path)
        await until(lambda: volunteer.machine.browser.problem)
        status = await volunteer.call("status")
        assert "devices pair" in status["reason"]
        stated, theirs = status["sandbox"], (await publisher.call("status"))["sandbox"]
        assert (stated["grade"], stated["backend"]["name"]) == ("B", "browser")
        assert stated["onnxruntime"] == engine.VERSION
        assert stated["numeric_class"] not in ("", theirs["numeric_class"])
        assert GENERATION not in await offer(publisher, volunteer)

        await until(lambda: volunteer.job_service.driver.node.jobs)
        with pytest.raises(P2pfleetError, match="only in a browser"):
            await volunteer.call("unit_run", job=job, unit=0)
        await paired(volunteer, nursery)
        await completes(publisher, job)

        await submit(publisher, tmp_path, tolerance=False, audit=0)
        node = volunteer.job_service.driver.node
        await until(lambda: "compared exactly" in idle_reason(node))
        assert "compared exactly" in (await volunteer.call("work"))["skipped"][0]["reason"]

        assert not volunteer.job_service.executor._outdated()
        asked = SimpleNamespace(onnxruntime=f"{engine.VERSION}.1")
        node.consent.requirement = SimpleNamespace(requirement=asked)
        assert engine.VERSION in node.consent.unsafe(publisher.peer)
        assert engine.VERSION in volunteer.job_service.executor._outdated()
        node.consent.requirement = None

        browser = volunteer.machine.browser
        for passed in (True, False):
            browser.probe = {"adapter": "a GPU", "passed": passed, "verdict": ""}
            await browser.on_probed()
            backend, accepts = volunteer.job_service.executor._offer_to(publisher.peer)
            assert (GENERATION in accepts, GENERATION in backend.accepts) == (passed, passed)
    assert not unconfined


@pytest.mark.e2e
@guarded()
async def test_a_trusted_publishers_model_runs_natively_until_the_trust_ends(tmp_path, leave_linux):
    async with two_nodes(tmp_path, leave_linux, lambda peer: {"trusted_publishers": (peer,)}) as (
        publisher, volunteer, unconfined, _,
    ):  # fmt: skip
        await completes(publisher, await submit(publisher, tmp_path))
        assert unconfined
        consent = volunteer.job_service.driver.node.consent
        assert consent.trusted_engine == metadata.version("onnxruntime") != consent.tab_engine
        accepts = await offer(publisher, volunteer)
        assert GENERATION in accepts
        assert not any(need.startswith(CLASS) for need in accepts)
        assert "no sandbox" in (await volunteer.call("status"))["sandbox"]["reason"]
        machine = volunteer.machine
        machine.config = replace(machine.config, trusted_publishers=())
        assert not machine.sandbox_of(publisher.peer).executes


@pytest.mark.e2e
@pytest.mark.skipif(find_chromium() is None or not ENGINE.is_dir(), reason="run `make fetch`")
@guarded(400)
async def test_a_job_starts_a_browser_with_a_tab_a_slot(tmp_path, leave_linux, monkeypatch):
    monkeypatch.undo()  # the installed browser
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE))
    async with two_nodes(tmp_path, leave_linux, lambda peer: {"slots": 2}) as (
        publisher, volunteer, unconfined, _,
    ):  # fmt: skip
        browser, tabs = volunteer.machine.browser, volunteer.machine.workers.tabs.present
        await until(lambda: browser.view()["state"] == "ready" or browser.problem)
        assert not any("--headless" in one.cmdline() for one in psutil.Process().children())
        monkeypatch.setattr(own_browser, "IDLE_S", 600)
        job = await submit(publisher, tmp_path, batch=1)
        await until(lambda: sum(one.tab.ready for one in tabs) == 2 or browser.problem)
        assert browser.problem is None
        await completes(publisher, job)
        assert browser.view()["units"] >= 24
        (main,) = (one for one in psutil.Process().children() if "--headless" in one.cmdline())
        family = [main, *main.children(recursive=True)]
        assert "--disable-gpu" in main.cmdline()
        assert not any("code=" in " ".join(one.cmdline()) for one in family)
        assert {one.nice() for one in family} == {19}
        monkeypatch.setattr(own_browser, "IDLE_S", 1)
        await until(lambda: all(map(ended, family)))
    assert not unconfined


@pytest.mark.parametrize(
    ("slots", "total_mb", "tabs", "jobs_mb"),
    [(7, 4096, 5, 2944), (1, 4096, 1, 3456), (2, None, 2, 4608), (1, 1024, 0, 512)],
)
def test_the_browser_and_its_jobs_fit_into_the_owners_memory(slots, total_mb, tabs, jobs_mb):
    wanted = DevicesConfig(browser=True)
    found = config(Path(), slots=slots, total_memory_mb=total_mb, devices=wanted)
    assert (own_browser.tab_count(found), own_browser.jobs_bytes(found) >> 20) == (tabs, jobs_mb)


def test_doctor_and_the_agreement_name_the_browser(tmp_path: Path, leave_linux) -> None:
    leave_linux()
    result = CliRunner().invoke(cli, ["doctor", "--json", "--data-dir", str(tmp_path)])
    found = {one["check"]: one for one in json.loads(result.stdout)["checks"]}
    assert "only in a browser's sandbox" in found["sandbox"]["seen"]
    assert found["back end"]["seen"].startswith("browser")
    assert found["browser"]["level"] == "problem"
    assert "devices pair" in found["browser"]["advice"]
    text = " ".join(" ".join(agreement.agreement_text(config(tmp_path))).split())
    assert "only in a browser's sandbox" in text
    assert "kernel" not in text


def test_commands_learn_the_back_end_from_the_machine() -> None:
    """Only the browser's share of the memory, and so its number of tabs, follows the setting."""
    package = Path(machine.__file__).parents[1]
    readers = {
        file.relative_to(package).as_posix()
        for file in package.rglob("*.py")
        if "config.in_browser" in file.read_text(encoding="utf-8")
    }
    assert readers == {"node/machine.py", "node/tabs/own_browser.py"}
