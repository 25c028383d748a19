"""HTTPS for the page on the owner's machine, and what she passes on without it. No node runs."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.cli.project import own_certificate
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import usage_error
from p2pfleet.node.project.description.source import named_source
from p2pfleet.node.project.web.tls_certificate import LETS_ENCRYPT
from p2pfleet.ui.public.archive import own_archive
from tests.cli.conftest import document
from tests.support.cli.projects import NEW, quick

__all__ = ["quick"]

NAME = "birds.example.org"
PLAIN_NEW = [one for one in NEW if one != "--json"]


@pytest.fixture(autouse=True)
def listen(monkeypatch):
    """Let ports 80 and 443 be free, whoever runs the tests."""
    monkeypatch.setattr(own_certificate, "listen", found := Mock())
    return found


def test_the_certificate_follows_the_name_and_ends_with_a_private_one(invoke, home) -> None:
    def page(*words: str) -> tuple[str, str, bool]:
        link, found = document(invoke(*words))["link"], load_config(None, data_dir=home).page
        return link.partition("#")[0].removesuffix(f":{found.port}"), found.acme, found.port == 443

    update = "project", "update", "--json", "--host"
    assert page(*NEW, "--host", NAME, "--accept-terms") == (f"https://{NAME}", LETS_ENCRYPT, True)
    assert page(*update, "B.example.org") == ("https://b.example.org", LETS_ENCRYPT, True)
    assert page(*update, "192.168.1.5") == ("http://192.168.1.5", "", False)


@pytest.mark.parametrize(("typed", "scheme"), [("\n", "https"), ("n\n", "http")])
def test_a_terminal_is_asked_and_the_default_is_https(home, monkeypatch, typed, scheme) -> None:
    monkeypatch.setattr(own_certificate, "can_ask", lambda _: True)
    made = CliRunner().invoke(cli, [*PLAIN_NEW, "--host", NAME, "--source", "page"], input=typed)
    assert ("Let's Encrypt's terms" in made.stderr, f" {scheme}://{NAME}" in made.stdout) == (1, 1)
    assert ("offers no download" in made.stderr) == (scheme == "http")


def test_what_cannot_be_safe_is_refused_before_any_change(invoke, home, listen) -> None:
    for options in (
        ("--accept-terms",), ("--accept-terms", "--host", "192.168.1.5"),
        ("--accept-terms", "--host", NAME, "--page-port", "9000"),
        ("--source", "http://example.org/p2pfleet.git"),
    ):  # fmt: skip
        assert invoke(*NEW, *options).exit_code == 2
    listen.side_effect = usage_error("Port 80 is taken.", "Free it.")
    assert "Port 80" in invoke(*NEW, "--accept-terms", "--host", NAME).stderr
    assert not home.exists()


def test_the_commands_that_an_owner_passes_on_carry_the_hash(invoke, home) -> None:
    link = document(invoke(*NEW, "--host", NAME, "--source", "page"))["link"]
    found, sha256 = document(invoke("project", "install-command", "--json")), own_archive().sha256
    assert [sha256 in one and link in one for one in found["install"].values()] == [True] * 4
    assert f"{link.partition('#')[0]}/p2pfleet.zip#sha256={sha256}" in found["upgrade"]
    assert found["install"]["Linux"] in invoke("project", "install-command").stdout.splitlines()
    named_source(home).save("http://example.org/p2pfleet.git")  # as release 0.7.0 allowed
    assert "plain http" in invoke("project", "install-command").stderr
