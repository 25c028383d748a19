"""Set a car up in Chromium at a phone's width, with a real node and a real broker."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import tomllib
from contextlib import ExitStack, suppress

import pytest
from playwright.sync_api import expect

from p2pfleet.adapters.telemetry.sensors.heat import cpu_heat
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.testnet.netns import Internet
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.adapters.telemetry.devices import Ovms, TeslaMate
from tests.adapters.telemetry.heard import Publisher
from tests.adapters.telemetry.mosquitto import find
from tests.e2e import local
from tests.e2e.dashboard.conftest import MARKUP, headline, press
from tests.e2e.hosts import node_in, wants_hosts
from tests.e2e.small_network import small_network
from tests.support.browser.dashboard import check_layout, visit
from tests.support.e2e.cars import (  # noqa: F401 (a fixture)
    LOGIN,
    broker,
    locked_broker,
    publishing,
    reporting,
)
from tests.support.waiting import PATIENCE_S, wait_until
from tests.ui.browser import MISSING, chromium, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]

PHONE = 360
RULES = """
[energy]
only_parked = true  # my own words
min_soc_pct = 60
max_battery_celsius = 40
dwell_s = 0
"""
OWN_SYS = ("unshare", "--mount", "sh", "-c", 'mount -t sysfs sysfs /sys && exec "$@"', "sh")
"""Lets a command see its host's network devices, which the rule on mobile networks reads."""


def tile(page, name):
    card = page.get_by_role("region", name="Your car")
    return card.locator(".tiles > div").filter(has=page.get_by_text(name, exact=True))


def rule(page, name):
    return page.get_by_role("group", name=name, exact=True)


@pytest.mark.long
@wants_hosts
def test_an_ovms_car_is_set_up_on_a_phone_computes_and_pauses_with_the_right_reasons(
    tmp_path, monkeypatch
):
    model, files = local.affine_model(tmp_path / "model.onnx"), local.inputs(tmp_path / "in", 2)
    parameters, network = NetworkParameters("testnet-cars", testnet=True), tmp_path / "network.toml"
    with Internet(seed=5) as internet, ExitStack() as stack:
        home = internet.router("router")
        garage, car_host = (internet.host(name, behind=home) for name in ("garage", "car"))
        save_network(network, NetworkFile(parameters))
        owner = node_in(internet.host("lab"), tmp_path / "lab", "publisher", network)
        owner.start()
        stack.callback(owner.stop)
        addresses = tuple(owner.client.call("status")["addresses"])
        save_network(network, NetworkFile(parameters, addresses))

        program, variables = find()
        (tmp_path / "broker.conf").write_text("listener 1883\nallow_anonymous true\nuser root\n")
        garage.popen([program, "-c", str(tmp_path / "broker.conf")], env=os.environ | variables)

        def connected():
            with suppress(ConnectionError), garage.inside():
                return Publisher(1883)

        module = wait_until("the broker answers", connected)
        stack.callback(module.close)
        ovms = publishing(Ovms, module)
        stack.enter_context(reporting(ovms))

        folder = tmp_path / "car"
        place = ("--data-dir", str(folder))
        init = [
            *local.COMMAND,
            "init",
            "--profile",
            "vehicle",
            "--agree",
            "--network",
            str(network),
        ]
        car_host.run([*init, *place], check=True)
        car = local.NodeProcess(folder)
        car._arguments = car_host.command([*OWN_SYS, *local.COMMAND, "run", *place])
        car.start()
        stack.callback(car.stop)
        ui = car_host.popen(
            [*local.COMMAND, "ui", "--no-open", "--json", *place], stdout=subprocess.PIPE, text=True
        )
        stack.enter_context(ui)
        stack.callback(ui.terminate)
        url = json.loads(ui.stdout.readline())["url"]
        launcher = tmp_path / "chromium"
        launcher.write_text(
            f'#!/bin/sh\nexec {shlex.join(car_host.command([find_chromium()]))} "$@"\n'
        )
        launcher.chmod(0o700)
        monkeypatch.setenv("CHROMIUM", str(launcher))
        page = stack.enter_context(chromium()).new_page()
        page.set_default_timeout(PATIENCE_S * 1000)

        visit(page, url, PHONE)
        expect(headline(page)).to_have_text("Set up your car.")
        check_layout(page, "car-1-first")
        unserved = ["Pause with someone in the car", "Pause during its updates"]
        unserved += ["Not on a mobile network"]  # an emulated host's device is a tunnel
        unserved += ["Heat"] if cpu_heat() is None else []
        answers = [
            lambda: page.get_by_label("Source").select_option("OVMS"),
            lambda: page.get_by_label("Broker").fill(garage.ip),
            lambda: press(page, "Connect"),
            *(rule(page, name).get_by_label("Turn this rule off").check for name in unserved),
            lambda: press(page, "Save"),
        ]
        assert len(answers) <= 8
        for answer in answers[:-1]:
            answer()
        expect(page.get_by_role("group").filter(has_text="Turn this")).to_have_count(len(unserved))
        expect(tile(page, "Plugged in")).to_contain_text("yes")
        expect(page.get_by_role("status").filter(has_text="joe/EV1")).to_contain_text("live values")
        check_layout(page, "car-2-values")
        answers[-1]()
        expect(page.locator("#toast")).to_contain_text("Saved. It would compute now, after")

        job = owner.client.call(
            "submit", model=str(model), inputs=list(map(str, files)), name="a", quorum=1, batch=1
        )["job"]
        assert local.finished(owner.client, job, 3 * PATIENCE_S)["settled"] == 2
        assert car.client.call("status")["executed"] == 2
        expect(page.get_by_role("region", name="Your car")).to_contain_text("at least 60 %")
        check_layout(page, "car-3-saved")
        press(page, "Close")

        expect(page.get_by_role("link", name="health checks")).to_have_count(0)
        car.client.call("configure", dwell_s=0)  # only so that the test need not wait
        for name, change, reason in (
            ("drive", {"driving": True}, "Paused: the car is being driven"),
            ("low", {"soc": 41.0}, "Paused: battery 4"),
            ("sleep", {"asleep": True}, "Paused: the car is asleep"),
        ):
            before = {key: getattr(ovms, key) for key in change}
            vars(ovms).update(change)
            expect(headline(page)).to_contain_text(reason)
            print(headline(page).inner_text())
            check_layout(page, f"car-4-{name}")
            vars(ovms).update(before)
            expect(headline(page)).not_to_contain_text("Paused")


@pytest.mark.long
def test_the_form_explains_each_failure_and_changes_the_car_during_a_task(
    tmp_path,
    page,
    broker,  # noqa: F811
):
    locked = locked_broker(tmp_path / "locked")
    model = local.affine_model(tmp_path / "model.onnx")
    with ExitStack() as stack:
        net = stack.enter_context(small_network(tmp_path / "net"))
        car = net.volunteer(RULES)
        folder = car.node.data_dir
        visit(page, stack.enter_context(serving(Fleet(folder, None))).url, PHONE)
        card, replies = page.get_by_role("region", name="Your car"), []
        page.on("requestfinished", lambda request: replies.append(request.response().text()))

        page.get_by_label("Broker").fill(f"mqtt://joe:hunter2@127.0.0.1:{locked.port}")
        press(page, "Connect")
        expect(card.get_by_role("alert")).to_contain_text("must not hold a user or a password")
        page.errors.clear()
        page.get_by_label("Broker").fill(f"127.0.0.1:{locked.port}")
        press(page, "Connect")
        expect(card).to_contain_text("cannot be reached: Connection refused. Check the address")
        expect(card.get_by_text("Not connected")).to_be_in_viewport()
        check_layout(page, "car-unreachable")

        locked.start()
        stack.callback(locked.stop)
        source = Publisher(locked.port, login=LOGIN)
        stack.callback(source.close)
        first = publishing(TeslaMate, source)
        second = publishing(TeslaMate, source, "teslamate/cars/2")
        source.publish("teslamate/cars/2/display_name", MARKUP, retain=True)
        page.get_by_label("User").fill(LOGIN[0])
        page.get_by_label("Password").fill("wrong")
        press(page, "Connect")
        expect(card).to_contain_text("Check the user and the password.")
        page.get_by_label("Password").fill(LOGIN[1])
        press(page, "Connect")
        expect(card).to_contain_text("several cars")
        check_layout(page, "car-several")
        press(page, f"Car {MARKUP} (2)")
        expect(tile(page, "Battery")).to_contain_text("66 %")
        second.soc = 71.0
        second.tick()
        expect(tile(page, "Battery")).to_contain_text("71 %")
        expect(rule(page, "Battery heat")).to_contain_text("the car never computes")
        press(page, "Save")
        expect(page.locator("#toast")).to_contain_text("It would not compute now")
        expect(card).to_contain_text('until you turn off the rule "Battery heat"')
        assert "No source reports" not in page.locator("main").inner_text()
        check_layout(page, "car-kept-rule")
        press(page, "Close")

        def status():
            with suppress(P2pfleetError):
                return car.status()

        stack.enter_context(reporting(second))
        stack.enter_context(reporting(first))
        wait_until("it has restarted with its source", lambda: "Battery heat" in str(status()))
        press(page, "Change the source")
        expect(page.get_by_label("Password")).to_have_value("")
        press(page, "Connect")
        rule(page, "Battery heat").get_by_label("Turn this rule off").check()
        press(page, "Save")
        expect(page.locator("#toast")).to_contain_text("Saved. It would compute now.")
        press(page, "Close")

        with local.sandboxes_stopped(car.client):
            job = net.submit(model, local.inputs(tmp_path / "in", 4))
            wait_until("the car has claimed units", lambda: car.status()["works_on"])
            press(page, "Change the source")
            press(page, "Connect")
            press(page, "Car 1")
            expect(card).to_contain_text("Car 1: live values")
            press(page, "Save")
        expect(card).to_contain_text("TeslaMate, car 1 at")
        done = local.finished(net.owner.client, job)
        assert (done["settled"], done["failed"]) == (4, 0)
        assert wait_until("it answers", status)["pid"] == car.process.pid

        text = (folder / "node.toml").read_text()
        assert "# my own words" in text
        (saved,) = tomllib.loads(text)["telemetry"]
        assert (folder / saved["password_file"]).read_text() == LOGIN[1]
        logs = [car.node.log(), *(one.read_text() for one in folder.rglob("*.log"))]
        assert replies
        assert not [one for one in (text, *logs, *replies) if "rty!" in one or "hunter2" in one]
