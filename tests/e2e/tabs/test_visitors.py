"""Visitors of a real gateway: alone, beside a volunteer, lying, and kept from private jobs."""

from __future__ import annotations

import time

import psutil
import pytest
import trio

from tests.adapters.browser.scripted_tab import ScriptedTab
from tests.e2e import local
from tests.e2e.small_network import cpu_s
from tests.e2e.tabs import gateway
from tests.e2e.tabs.gateway import scripted_tabs, submit_digits, wrong_digits
from tests.support.browser.visitors import HONEST, altered
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with gateway.project(tmp_path_factory.mktemp("visitors")) as found:
        yield found


def records(node):
    return {row["peer"]: row for row in node.client.call("reputation")}


@pytest.mark.parametrize("publisher", ["gateway", "colleague"])
def test_tabs_alone_complete_a_job_and_the_results_name_the_gateway(project, publisher, tmp_path):
    node = getattr(project, publisher)
    with scripted_tabs(project, [HONEST] * 3) as tabs:
        wrong, basis = wrong_digits(node, submit_digits(node), tmp_path / "results")
    assert (wrong, basis["settled"]) == (0, 36)
    assert sum(tab.items for tab in tabs) >= 72
    assert (basis["one_gateway"] >= 30, basis["one_block"]) == (True, 0)
    assert f"for {basis['one_gateway']} units the whole quorum came through" in basis["sentence"]


def test_a_classroom_with_a_liar_completes_a_job_and_the_results_say_so(project, tmp_path):
    node, liar = project.colleague, altered(lambda labels: (labels + 1) % 10)
    block = "12.0.9"
    addresses = [f"{block}.1"] * 19 + [f"::ffff:{block}.2"]
    with scripted_tabs(project, [liar, *[HONEST] * 19], addresses) as tabs:
        wrong, basis = wrong_digits(node, submit_digits(node), tmp_path / "results")
    assert (wrong, [tab.refused for tab in tabs]) == (0, [""] * 20)
    assert basis["one_block"] == basis["one_gateway"] > 0
    assert "several tabs from one address block" in basis["sentence"]
    file = project.gateway.data_dir / "blocks.json"
    wait_until("the lie is saved", lambda: f"{block}.0/24" in file.read_text())


def test_one_home_connection_gets_only_its_share_of_places_and_keys(project):
    place = project.gateway.data_dir / "visitors.sock"

    async def main():
        async with trio.open_nursery() as nursery:

            async def visit(address):
                tab = ScriptedTab(place, HONEST, address=address)
                nursery.start_soon(tab.run)
                await until(lambda: tab.secret or tab.refused)
                return tab

            idle = [await visit(f"2a00:1:2:{n:x}::1") for n in range(80)]
            assert [tab.refused for tab in idle] == [""] * 64 + ["full"] * 16
            assert not (await visit("2a00:1:3::1")).refused
            for number, tab in enumerate(idle[:64]):
                tab.close()
                await until(lambda: gateway.online(project) == 64)
                idle[number] = await visit("2a00:1:2::2")
            assert not any(tab.refused for tab in idle[:64])
            idle[0].close()
            await until(lambda: gateway.online(project) == 64)
            assert "ten minutes" in (await visit("2a00:1:2:ff::1")).refused
            assert not (await visit("2a00:1:3::1")).refused
            nursery.cancel_scope.cancel()

    wait_until("the gateway", place.exists)
    trio.run(main)
    wait_until("they have gone", lambda: not gateway.online(project))


@pytest.mark.long
def test_three_of_four_tabs_lie_and_the_gateways_record_stays_as_it_was(project, tmp_path):
    node, liar = project.colleague, altered(lambda labels: (labels + 1) % 10)
    own, before = project.gateway.client.call("ping")["peer"], set(records(node))
    with scripted_tabs(project, [liar, liar, liar, HONEST]):
        wrong, basis = wrong_digits(node, submit_digits(node, 8), tmp_path / "results")
    assert wrong <= basis["wrong_share_max"] * basis["settled"]
    assert sum(row["contradicted"] > 0 for p, row in records(node).items() if p not in before) == 3
    assert own not in records(node)
    assert not node.client.call("bans")


def test_a_tab_with_other_last_digits_and_a_volunteer_endorse_each_other(project, tmp_path):
    node, model = project.gateway, local.affine_model(tmp_path / "model.onnx")
    inputs = list(map(str, local.inputs(tmp_path / "in", 12)))
    project.network.ask(0, "resume")
    try:
        with scripted_tabs(project, [altered(lambda y: y * (1 + 2e-6))]):
            terms = {"model": str(model), "inputs": inputs, "batch": 1, "audit": 0.1}
            job = node.client.call("submit", name="y", **terms)["job"]
            view = local.finished(node.client, job)
    finally:
        project.network.ask(0, "pause")
    basis = view["basis"]
    assert (view["settled"], basis["wrong"], basis["one_gateway"]) == (12, 0, 0)
    assert basis["executed"] <= 2, "the publisher took no unit over"


@pytest.mark.parametrize("terms", [{"private": True}, {"tolerance": False}])
def test_a_private_job_and_exact_floats_never_reach_a_tab(project, terms, tmp_path):
    node, model = project.gateway, local.affine_model(tmp_path / "model.onnx", width=8)
    inputs = list(map(str, local.inputs(tmp_path / "in", 4, width=8)))
    with scripted_tabs(project, [HONEST] * 2) as tabs:
        kept = node.client.call("submit", name="y", model=str(model), inputs=inputs, **terms)["job"]
        wait_until("it is judged", lambda: node.client.call("job", job=kept)["not_for_tabs"])
        local.finished(node.client, submit_digits(node, 900))
        assert [tab.downloads for tab in tabs] == [1, 1]
    assert node.client.call("job", job=kept)["votes"] == 0
    node.client.call("cancel", job=kept)


def test_a_publisher_elsewhere_and_the_tabs_learn_that_a_job_does_not_suit(project, tmp_path):
    node, model = project.colleague, local.affine_model(tmp_path / "model.onnx", width=8)
    job = {"name": "y", "model": str(model), "own_cores": 0}
    job["inputs"] = list(map(str, local.inputs(tmp_path / "in", 4, width=8)))

    def causes(offers):
        return {one["cause"]: one["count"] for one in offers["causes"]}

    with scripted_tabs(project, [HONEST] * 2) as tabs:
        for terms, cause in (({}, "tabs"), ({"tolerance": False}, "not_for_tabs")):
            found = node.client.call("estimate", **job, **terms)
            assert causes(found["offers"]) == {"unavailable": 1, cause: 2}
        hidden = node.client.call("submit", **job, private=True)["job"]
        exact = node.client.call("submit", **job, tolerance=False, audit=0)["job"]
        wait_until("the tabs know", lambda: all("compared exactly" in tab.shown for tab in tabs))
        assert all(tab.shown.startswith("The open job") for tab in tabs), "one is private"
        assert project.gateway.client.call("public", publishers=[])["visitors"]["no_job_suits"]
        wait_until("it knows", lambda: "exactly" in node.client.call("job", job=exact)["reason"])
        assert causes(node.client.call("job", job=exact)["waiting"])["not_for_tabs"] == 2
        for one in (hidden, exact):
            node.client.call("cancel", job=one)


@pytest.mark.long
def test_the_units_of_a_frozen_and_of_a_failing_tab_move_on(project, tmp_path):
    def freezing(model, inputs):
        tabs[0].frozen = True
        return HONEST(model, inputs)

    def failing(model, inputs):
        raise MemoryError

    node = project.gateway
    before = sum(row["contradicted"] for row in records(node).values())
    with scripted_tabs(project, [freezing, failing, HONEST, HONEST]) as tabs:
        wrong, basis = wrong_digits(node, submit_digits(node), tmp_path / "results")
    assert (wrong, basis["settled"], basis["executed"] <= 4) == (0, 36, True)
    assert sum(row["contradicted"] for row in records(node).values()) == before


@pytest.mark.long
def test_five_hundred_tabs_on_one_gateway_complete_a_job(project, tmp_path, capsys):
    async def slow(model, inputs):
        await trio.sleep(2)
        return HONEST(model, inputs)

    node, process = project.colleague, psutil.Process(project.gateway.process.pid)
    before_mb = process.memory_info().rss / 2**20
    with scripted_tabs(project, [slow] * 500) as tabs:
        began, cpu = time.monotonic(), cpu_s(process)
        job = submit_digits(node, 1, batch=1)
        local.finished(node.client, job, 300)
        took, cpu, mb = (
            time.monotonic() - began,
            cpu_s(process) - cpu,
            process.memory_info().rss / 2**20,
        )
    wrong, basis = wrong_digits(node, job, tmp_path / "results")
    items = sum(tab.items for tab in tabs)
    with capsys.disabled():
        print(
            f"\n500 tabs: {items} executions in {took:.0f} s; the gateway took {cpu:.1f} s of "
            f"processor time, and grew from {before_mb:.0f} to {mb:.0f} MiB"
        )
    assert (wrong, basis["settled"]) == (0, 1797)
    assert all(tab.items for tab in tabs)
    assert items < 1.1 * 2 * 1797, "lost frames cause further executions"
