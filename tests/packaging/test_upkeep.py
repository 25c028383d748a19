"""A volunteer installs from a page, is stopped for a security fix, upgrades and uninstalls.

The host and both volunteers boot a real systemd, each in its own namespaces. Unlike a user's, keys
have an easy puzzle, packages come from a folder, and nodes do not pause for other programs.
"""

from __future__ import annotations

import re
import shutil
import time
from pathlib import Path

import pytest
from playwright.sync_api import expect

from p2pfleet import __version__
from tests.compat.conftest import old  # noqa: F401
from tests.compat.releases import PREVIOUS
from tests.e2e.dashboard.conftest import press
from tests.e2e.hosted import NAME, TO_PEBBLE, Machine, hosted_internet, wants_pebble
from tests.packaging import old_python
from tests.packaging.booted import HOME, Booted, wants_systemd
from tests.packaging.releases import release
from tests.packaging.stranger import PATIENCE_S
from tests.support.browser.public_page import commands
from tests.support.e2e.jobs import DIGITS
from tests.support.installation import DESTROYS, FIXED, REASON, wait_for
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, chromium, find_chromium

pytestmark = [
    pytest.mark.long, pytest.mark.packaging, pytest.mark.e2e, wants_pebble, wants_systemd,
    pytest.mark.skipif(not find_chromium(), reason=MISSING),
]  # fmt: skip

DATA, HOSTS = f"{HOME}/.local/share/p2pfleet", "status --data-dir /var/lib/p2pfleet"


def install(pc: Booted, command: str) -> None:
    """Run the page's command, consent, accept every other default, and close the terminal."""
    pc.log_in()
    with pc.terminal(command) as window:
        answered = 0

        def finished() -> bool:
            nonlocal answered
            assert window.process.poll() is None
            for question in re.findall(r"(?i).*\[y/n.*\]:|this machine\? \[", window.text)[
                answered:
            ]:
                window.type("y\r" if "Do you agree" in question else "\r")
                answered += 1
            return "You can close this terminal" in window.text

        wait_until("join ends", finished, PATIENCE_S)
        node = pc.fleet("status")["pid"]
    assert pc.fleet("status")["pid"] == node
    assert pc.shell("systemctl --user show p2pfleet -P MainPID") == f"{node}\n"
    pc.shell(f"""sed -i 's/based_on = "home"/based_on = "none"/' {DATA}/node.toml""")


def compute(laptop: Machine, name: str, *volunteers: Booted) -> None:
    """Publish a job whose units each need the result of every one of ``volunteers``."""
    before = [one.fleet("status")["executed"] for one in volunteers]
    laptop.fleet(
        "submit", DIGITS / "digits.onnx", DIGITS / "digits.npz", "--split", "0:200", "--name", name,
        "--output", name, "--own-cores", 0, "--quorum", len(volunteers), "--wait-for-peers",
    )  # fmt: skip
    assert "9: 9 certified" in laptop.fleet("verify", name).stdout
    for one, executed in zip(volunteers, before, strict=True):
        assert one.fleet("status")["executed"] >= executed + 9


def is_stopped(pc: Booted) -> bool:
    return f"requires p2pfleet {FIXED}" in pc.fleet("status")["reason"]


def uninstall(pc: Booted, page, choice: str) -> list[str]:
    """Uninstall in the dashboard, and return what is left of p2pfleet in the home folder."""
    page.get_by_role("link", name="Settings", exact=True).click()
    press(page, "Uninstall…")
    expect(page.locator("dl.terms")).to_contain_text(DATA)
    press(page, f"Uninstall and {choice} the data")
    wait_for(page, "p2pfleet is uninstalled")
    wait_until("every process has ended", lambda: not pc.programs())
    assert "p2pfleet" not in pc.shell("systemctl --user list-units --all; cat .bashrc .profile")
    assert pc.as_root("ls /var/lib/systemd/linger") == ""
    return pc.as_root(f"find {HOME} -iname '*p2pfleet*' -prune").split()


def test_a_volunteer_stays_and_a_security_fix_reaches_it(tmp_path: Path) -> None:
    with hosted_internet(tmp_path) as net:
        laptop, server = net.machine("laptop"), Booted(net, net.server(), "root")
        printed, link = net.new_project(laptop, "--source", "page", "--no-visitors")
        release(server.out, __version__, quick=False)
        server.shell("python3 /out/p2pfleet/install.py --prefix /usr/local")
        server.shell(f"echo {printed.key} | {printed.command} {TO_PEBBLE}")
        laptop.start("run")

        ana, ben = Booted(net, net.machine("ana")), Booted(net, net.machine("ben"), weak=True)
        for pc in (ana, ben):
            install(pc, commands(laptop.get(NAME, 443, "/")[2].decode())["Linux"])
        ben.shell("p2pfleet work trust --yes")
        for pc in (ana, ben):
            pc.reboot()
            pc.log_in()
            wait_until("the node is back", lambda pc=pc: pc.fleet("status").get("peers"), 300)
        assert [pc.fleet("status")["sandbox"]["grade"] for pc in (ana, ben)] == ["A", "C"]
        compute(laptop, "before", ana, ben)

        began = time.monotonic()
        laptop.fleet("project", "require", "--release", FIXED, "--reason", REASON)
        wait_until("both have stopped", lambda: is_stopped(ana) and is_stopped(ben))
        print(f"both had stopped after {(took_s := time.monotonic() - began):.1f} s")
        assert took_s < 60
        was = {"host": server.fleet(HOSTS), "ana": ana.fleet("status"), "ben": ben.fleet("status")}

        release(server.out / "fixed", FIXED, quick=False)
        server.shell("p2pfleet upgrade --source /out/fixed/p2pfleet --yes")
        host = server.fleet(HOSTS)
        assert (host["version"], host["peer"]) == (FIXED, was["host"]["peer"])
        assert server.as_root("systemctl show p2pfleet -P MainPID") == f"{host['pid']}\n"
        wait_until("the page is back", laptop.certificate)

        with ben.host.inside(), chromium() as browser:
            page = browser.new_page()
            page.goto(ben.launch())
            expect(page.locator(".hero")).to_contain_text(REASON)
            press(page, "Upgrade…")
            expect(page.locator("dd")).to_contain_text([f"https://{NAME}", FIXED, __version__])
            press(page, "Install")
            expect(page.locator("pre")).to_be_visible()
            wait_for(page, f"now has {FIXED}")
            press(page, "Close")
            now = ben.fleet("status")
            assert (now["version"], now["peer"]) == (FIXED, was["ben"]["peer"])
            assert now["abilities"]["trust"]["trusted"] == [laptop.client.call("status")["peer"]]
            compute(laptop, "after", ben)
            assert ana.fleet("status")["executed"] == was["ana"]["executed"]
            page.goto(ben.launch())
            assert sum("--launched" in one for one in ben.programs()) == 1
            assert uninstall(ben, page, "delete") == []

        with ana.host.inside(), chromium() as browser:
            page = browser.new_page()
            page.on("dialog", lambda dialog: dialog.accept())
            ana.shell("p2pfleet service stop")
            assert ana.programs() == []
            page.goto(f"{ana.launch()}#page=settings")
            press(page, "Start the node")
            wait_for(page, "Health checks")
            press(page, "Leave Oral histories")
            wait_for(page, "has left the project")
            press(page, "Close")
            with ana.terminal(f"p2pfleet join '{link}'") as window:
                window.expect("Do you agree")
                window.type("y\r\r")
                window.expect("The node runs in the background")
            assert ana.fleet("status")["peer"] == was["ana"]["peer"]
            assert uninstall(ana, page, "keep") == [DATA]


@old_python.wanted
@pytest.mark.parametrize("old", [PREVIOUS], indirect=True)
def test_the_installer_upgrades_a_running_host_of_the_last_release(old, tmp_path):  # noqa: F811
    with hosted_internet(tmp_path) as net:
        laptop, server = net.machine("laptop"), Booted(net, net.server(), "root")
        printed, _ = net.new_project(laptop, "--no-visitors")
        shutil.copytree(old, server.out / "old")
        server.shell(f"{old_python.PYTHON} /out/old/install.py --prefix /usr/local")
        server.shell(f"echo {printed.key} | {printed.command} {TO_PEBBLE}")
        before, certificate = server.fleet(HOSTS), laptop.certificate()

        def check(version: str) -> None:
            assert wait_until("the page", laptop.certificate, 120) == certificate
            now = server.fleet(HOSTS)
            assert (now["version"], now["peer"]) == (version, before["peer"])
            assert version in server.shell("p2pfleet --version")

        installer = "python3 /out/next/p2pfleet/install.py --prefix /usr/local"
        release(server.out / "next", FIXED, quick=False, **DESTROYS)
        print(server.shell(f"! {installer} 2>&1"))
        check(before["version"])
        assert server.fleet(HOSTS)["pid"] != before["pid"], "the new release had its turn"
        release(server.out / "next", FIXED, quick=False)
        print(server.shell(installer))
        check(FIXED)
        server.reboot()
        check(FIXED)

        assert server.fleet("uninstall --yes")["removed"]
        assert server.as_root("find /usr/local /etc/systemd -iname '*p2pfleet*'") == ""
        assert "p2pfleet" not in server.as_root("ps -eww -o args=")
