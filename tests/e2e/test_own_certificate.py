"""The page on the owner's own machine gets a certificate, in network namespaces."""

from __future__ import annotations

import json

import pytest

from p2pfleet.config.editing import set_keys
from tests.e2e.hosted import DIRECTORY, NAME, hosted_internet, wants_pebble
from tests.support.browser.public_page import commands
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_pebble]


def test_a_public_name_gets_https_and_only_then_offers_the_program(tmp_path) -> None:
    with hosted_internet(tmp_path) as net:
        owner, ana = net.server(named=False), net.machine("ana")
        (owner.home / "about.md").write_text("We count birds.")
        texts = "--about about.md --contact a@example.org --source page --no-upnp --json"
        made = owner.shell(f"p2pfleet project new Birds --host {NAME} {texts}")
        assert json.loads(made.stdout)["link"].startswith(f"http://{NAME}:8742#")
        assert ("--accept-terms" in made.stderr, "install-command" in made.stderr) == (True, True)

        moved = owner.fleet("project", "update", "--host", NAME, "--accept-terms", "--json")
        link = json.loads(moved.stdout)["link"]
        assert link.startswith(f"https://{NAME}#")
        set_keys(owner.folder, {"page_acme": DIRECTORY})
        net.point(NAME, ana)
        node = owner.start("run")
        wait_until("the owner is told", lambda: "has no certificate yet" in owner.notices())
        assert "project host" not in owner.notices()

        node.terminate()
        node.wait(60)
        net.point(NAME, owner)
        next(owner.folder.glob("acme/*/attempts.json")).unlink()
        owner.start("run")
        wait_until("the certificate", ana.certificate)
        page = ana.get(NAME, 443, "/")[2].decode()
        assert f"'https://{NAME}/p2pfleet.zip'" in commands(page)["Linux"]
        status, headers, _ = ana.get(NAME, 80, "/p2pfleet.zip", tls=False)
        assert (status, headers["Location"]) == (308, f"https://{NAME}/p2pfleet.zip")
        ana.fleet("join", link, "--agree", "--no-start")
