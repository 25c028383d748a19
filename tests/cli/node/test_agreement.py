"""No machine runs strangers' work before a person was told what that means, and agreed."""

from __future__ import annotations

import os
import pty
import select
import subprocess
from pathlib import Path

import pytest

from p2pfleet.adapters.store import JsonFile
from p2pfleet.cli.node import agreement as module
from p2pfleet.config.machine_share import AGREEMENT_FILE
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.agreement.agreement_text import IP_NOTE
from p2pfleet.node.project.joining.agreement import VERSION, Agreement
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import serving
from tests.e2e.local import COMMAND
from tests.support.cli.machine import NO_LIMITS, Started, earnest, started

__all__ = ["earnest", "started"]


def answer(folder: Path) -> Agreement:
    return JsonFile(folder / AGREEMENT_FILE, Agreement(), "").load()


def test_without_a_terminal_a_volunteer_does_not_start_until_somebody_agreed(
    invoke: Invoke, earnest: Path, started: Started
) -> None:
    refused = invoke("run", "--json")
    assert refused.exit_code == ExitCode.USAGE
    assert "--agree" in document(refused)["error"]["advice"]
    assert started == []
    agreed = invoke("run", "--agree")
    assert agreed.exit_code == 0, agreed.output
    assert "IP address" in agreed.stderr, "the log has what was agreed to"
    assert invoke("run").exit_code == 0
    assert len(started) == 2
    assert (answer(earnest).by, answer(earnest).version) == ("--agree", VERSION)


def test_the_configuration_may_agree_before_the_first_start(
    invoke: Invoke, earnest: Path, started: Started
) -> None:
    (earnest / "node.toml").write_text(
        f"agreed = true\n{NO_LIMITS}[meter]\nidle_w = 10\nfull_w = 5010\n"
    )
    done = invoke("run")
    assert done.exit_code == 0, done.output
    assert f"{5000 / (os.cpu_count() or 1):.0f} W" in done.stderr
    assert answer(earnest).by == "node.toml"
    assert len(started) == 1


@pytest.mark.parametrize("arguments", [("--agree",), ()])
def test_what_was_withdrawn_no_start_brings_back(
    invoke: Invoke, earnest: Path, started: Started, arguments: tuple[str, ...]
) -> None:
    (earnest / "node.toml").write_text(f"agreed = true\n{NO_LIMITS}")
    assert invoke("run").exit_code == 0
    assert document(invoke("agreement", "withdraw", "--json")) == {
        "agreed": False, "stopped": False,
    }  # fmt: skip
    refused = invoke("run", *arguments)
    assert refused.exit_code == ExitCode.USAGE
    assert "withdrawn" in refused.stderr
    assert len(started) == 1
    assert document(invoke("agreement", "accept", "--yes", "--json"))["agreed"] is True
    assert invoke("run").exit_code == 0


def test_doctor_says_that_nobody_agreed(invoke: Invoke, earnest: Path) -> None:
    def found() -> list[str]:
        checks = document(invoke("doctor", "--json"))["checks"]
        return [one["level"] for one in checks if one["check"] == "agreement"]

    assert found() == ["problem"]
    assert invoke("agreement", "accept", "--yes").exit_code == 0
    assert found() == []


def test_a_withdrawal_in_a_mistyped_folder_is_refused(invoke, tmp_path):
    refused = invoke("agreement", "withdraw", "--data-dir", tmp_path / "typo")
    assert (refused.exit_code, (tmp_path / "typo").exists()) == (ExitCode.USAGE, False)


def test_withdrawing_stops_the_node_that_runs(invoke: Invoke, earnest: Path) -> None:
    with serving(earnest) as node:
        node.answers["stop"] = lambda _: {}
        assert document(invoke("agreement", "withdraw", "--json"))["stopped"] is True
        assert len(node.of("stop")) == 1


def test_a_text_that_changed_is_agreed_to_anew_by_a_person(
    invoke: Invoke, earnest: Path, started: Started, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert invoke("run", "--agree").exit_code == 0
    monkeypatch.setattr(module, "VERSION", VERSION + 1)
    monkeypatch.setattr("p2pfleet.node.project.joining.agreement.VERSION", VERSION + 1)
    refused = invoke("run", "--agree")
    assert refused.exit_code == ExitCode.USAGE
    assert "has changed" in refused.stderr
    assert document(invoke("agreement", "--json"))["agreed"] is False
    assert len(started) == 1


def test_without_upnp_the_agreement_neither_mentions_nor_allows_it(
    invoke: Invoke, home: Path
) -> None:
    told = invoke("network", "new", "lab", "--agree", "--no-upnp").stderr
    for text in (told, invoke("agreement").stdout):
        assert ("IP address" in " ".join(text.split()), "UPnP" in text) == (True, False)
    assert (answer(home).agreed, answer(home).upnp) == (True, False)


def test_upnp_is_used_when_needed_once_the_owner_has_read_about_it(
    invoke: Invoke, earnest: Path, started: Started
) -> None:
    assert "(UPnP)" in invoke("run", "--agree").stderr
    for setting in ("false", "true"):
        (earnest / "node.toml").write_text(f"upnp = {setting}\n{NO_LIMITS}")
        assert invoke("run").exit_code == 0
    assert [config.upnp_mode for config in started] == ["auto", "off", "on"]


@pytest.mark.parametrize("roles", ['["volunteer"]', '["bootstrap"]'])
def test_an_answer_to_a_text_without_upnp_still_holds_but_opens_no_port(
    invoke: Invoke, earnest: Path, started: Started, roles: str
) -> None:
    (earnest / "node.toml").write_text(f"roles = {roles}\n{NO_LIMITS}")
    (earnest / AGREEMENT_FILE).write_text(
        '{"version": 1, "agreed": true, "by": "terminal", "at_ms": 1, "told": true}'
    )
    assert "upnp = true" in invoke("run", "--agree").stderr
    assert invoke("agreement", "accept", "--yes").exit_code == 0
    assert "UPnP is off" not in invoke("run").stderr
    assert [config.upnp_mode for config in started] == ["off", "auto"]


def test_a_testnet_asks_nothing(invoke: Invoke, home: Path, started: Started) -> None:
    home.mkdir()
    save_network(home / "network.toml", NetworkFile(NetworkParameters("trying", testnet=True)))
    done = invoke("run")
    assert done.exit_code == 0
    assert "IP address" not in done.stderr
    assert not (home / AGREEMENT_FILE).exists()
    assert started[0].upnp_mode == "off"


def test_a_publisher_is_told_of_the_address_once(
    invoke: Invoke, earnest: Path, started: Started
) -> None:
    (earnest / "node.toml").write_text('roles = ["publisher"]\n')
    assert IP_NOTE in invoke("run").stderr
    assert IP_NOTE not in invoke("run").stderr
    assert len(started) == 2
    (earnest / "node.toml").write_text(f'roles = ["publisher", "volunteer"]\n{NO_LIMITS}')
    assert invoke("run").exit_code == ExitCode.USAGE, "to be told is not to agree"


@pytest.mark.parametrize(("word", "agrees"), [("y", True), ("n", False), ("", False)])
def test_on_a_terminal_a_person_is_asked(earnest: Path, word: str, agrees: bool) -> None:
    ours, theirs = pty.openpty()
    try:
        os.write(ours, f"{word}\n".encode())
        done = subprocess.run(
            [*COMMAND, "agreement", "accept"],
            stdin=theirs, stdout=subprocess.PIPE, stderr=theirs, timeout=60, check=False,
        )  # fmt: skip
        shown = ""
        while select.select([ours], [], [], 0)[0]:  # the process has ended: all of it is here
            shown += os.read(ours, 65536).decode()
    finally:
        os.close(ours)
        os.close(theirs)
    assert "people you do not know" in shown
    assert "Do you agree?" in shown
    assert (done.returncode == 0) == agrees
    assert answer(earnest).agreed == agrees


def test_init_sets_the_folder_up_where_nobody_can_be_asked_and_says_what_is_missing(
    invoke: Invoke, home: Path, started: Started
) -> None:
    done = invoke("init")
    assert done.exit_code == 0
    assert "has not been accepted" in done.stderr
    assert (home / "node.toml").exists()
    assert invoke("run").exit_code == ExitCode.USAGE


@pytest.mark.parametrize("agrees", [True, False])
def test_init_asks_on_a_terminal_and_run_does_not_ask_again_after_a_yes(
    invoke: Invoke, home: Path, started: Started, monkeypatch: pytest.MonkeyPatch, agrees: bool
) -> None:
    asked: list[str] = []

    def prompt(text: str, **_: object) -> str:
        asked.append(text)
        return "y" if agrees else "n"

    monkeypatch.setattr(module, "can_ask", lambda _: True)
    monkeypatch.setattr("click.prompt", prompt)
    assert invoke("init").exit_code == 0, "a no is an answer"
    assert invoke("run").exit_code == (0 if agrees else ExitCode.FAILED)
    assert len(asked) == (1 if agrees else 2)
    assert len(started) == int(agrees)


@pytest.mark.parametrize(("key", "command"), [(False, ["accept", "--yes"]), (True, ["withdraw"])])
def test_config_check_shows_the_consent_that_is_in_effect(invoke, earnest, key, command):
    def shown():
        config = document(invoke("config", "check", "--json"))["config"]
        return config["agreed"], config["upnp_told"]

    (earnest / "node.toml").write_text(f"agreed = {str(key).lower()}\n{NO_LIMITS}")
    assert shown() == (key, False)
    assert invoke("agreement", *command).exit_code == 0
    assert shown() == (not key, not key)
