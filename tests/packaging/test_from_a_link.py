"""A machine without p2pfleet runs the command on a project's page, and computes for a job."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfleet.testnet.netns import Internet
from p2pfleet.ui.public.archive import own_archive
from tests.e2e.hosts import wants_hosts
from tests.e2e.machine import Machine
from tests.packaging import wheels
from tests.packaging.stranger import PATIENCE_S, Project, Terminal, new_project, terminal
from tests.support.browser.public_page import hosted
from tests.support.e2e.cars import PARKED, teslamate
from tests.support.installation import _copy_checkout
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.packaging, pytest.mark.e2e, pytest.mark.long, wants_hosts]


PROMPT = re.compile(r"(?m)^\w.*\]: ")


@pytest.fixture
def variables(tmp_path: Path) -> dict[str, str]:
    """The environment of an account that has only Python, and gets packages from a folder."""
    if not wheels.folder().is_dir():
        pytest.skip("the pinned packages are missing: run `make fetch`")
    home = tmp_path / "home"
    for folder in (home / "bin", home / "tmp"):
        folder.mkdir(parents=True)
    (home / "bin" / "python3").symlink_to(Path(sys.executable).resolve())
    return {
        "HOME": str(home), "PATH": f"{home}/bin:/usr/bin:/bin", "TMPDIR": str(home / "tmp"),
        "LANG": "C.UTF-8", "SHELL": "/bin/bash", "PIP_NO_INDEX": "1", "UV_OFFLINE": "1",
        **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), str(wheels.folder())),
    }  # fmt: skip


@pytest.mark.parametrize("named", [True, False], ids=["named source", "the page itself"])
def test_from_a_link_to_computing(tmp_path: Path, variables: dict[str, str], named: bool) -> None:
    home, www = tmp_path / "home", tmp_path / "www"
    www.mkdir()
    with Internet() as internet, ExitStack() as stack:
        web = internet.host("web")
        pc = Machine(internet.host("pc", behind=internet.router("home")), tmp_path, stack)
        with web.inside():
            url = stack.enter_context(hosted(www, web.ip))
        source, file = "page", www / "p2pfleet.zip"
        if named:
            tree = _copy_checkout(tmp_path / "p2pfleet-main")
            shutil.make_archive(str(www / "p2pfleet"), "zip", tmp_path, tree.name)
            source = f"{url}/{file.name}#sha256={hashlib.sha256(file.read_bytes()).hexdigest()}"
        project = Project(internet, tmp_path, stack, source)

        def run(*command: str | Path):
            return pc.host.run(command, env=variables, cwd=home, capture_output=True, text=True)

        assert run("python3", "-c", "import p2pfleet").returncode == 1
        project.lab.enter("project", "export", www, "--url", url)
        original = file.read_bytes()
        file.write_bytes(original + b"\0")
        refused = run("sh", "-c", project.command(pc, "Linux", url))
        assert (refused.returncode, "Refused" in refused.stderr) == (1, True)
        assert not (home / ".local").exists()
        file.write_bytes(original)

        shell = ["bash", "-c", project.command(pc, "Linux")]
        with terminal(pc.host.popen, shell, env=variables, cwd=home) as typed:
            typed.join(home)
            project.compute()
            status = json.loads(run(home / ".local/bin/p2pfleet", "status", "--json").stdout)
            assert (status["project"]["name"], status["executed"] >= 36) == ("Birds", True)
            typed.type("\x03")
            assert typed.process.wait(60) == 0
        assert not list((home / "tmp").rglob("install.py"))

        # The member has no clone, and can start a project too.
        python, own = home / ".local/lib/p2pfleet/bin/python", ("--data-dir", str(home / "own"))
        assert run(python, *new_project(tmp_path, "--no-visitors", *own)).returncode == 0
        run(home / ".local/bin/p2pfleet", "project", "export", "site", *own)
        assert (home / "site" / file.name).read_bytes() == own_archive().content
        origin = python.parents[1] / "origin.txt"  # its host is not public, so it is not offered
        assert origin.read_text().strip() == source if named else not origin.exists()


def answer_all(typed: Terminal, answers: dict[str, str]) -> list[str]:
    """Answer each prompt by its first words until the node runs, and return the prompts."""
    asked: list[str] = []

    def finished() -> bool:
        assert typed.process.poll() is None
        for prompt in PROMPT.findall(typed.text)[len(asked) :]:
            (answer,) = (answer for start, answer in answers.items() if prompt.startswith(start))
            asked.append(prompt)
            typed.type(f"{answer}\r")
        return "The node runs in the background" in typed.text

    wait_until("the last question", finished, PATIENCE_S)
    return asked


def test_a_car_computes_after_at_most_eight_answers(tmp_path: Path, variables) -> None:
    home = tmp_path / "home"
    with Internet() as internet, ExitStack() as stack:
        pi = Machine(internet.host("pi", behind=internet.router("garage")), tmp_path, stack)
        project = Project(internet, tmp_path, stack, "page")
        with pi.host.inside():
            car, port = teslamate(tmp_path, stack)

        def fleet(*words: str):
            command = [home / ".local/bin/p2pfleet", *words, "--json"]
            done = pi.host.run(command, env=variables, cwd=home, capture_output=True, text=True)
            return json.loads(done.stdout)

        def state_becomes(words: str) -> None:
            wait_until(words, lambda: words in fleet("status")["state"]["sentence"], 300)

        answers = {
            "Do you agree": "y", "Number": "TeslaMate", "Broker": f"127.0.0.1:{port}",
            "Turn this rule off?": "y", "Run in the background": "",
        }  # fmt: skip
        shell = ["bash", "-c", project.command(pi, "Car") + " && cat"]
        with terminal(pi.host.popen, shell, env=variables, cwd=home) as typed:
            stack.callback(fleet, "service", "stop")
            asked = answer_all(typed, answers)
        print(f"{len(asked)} answers:", *asked, sep="\n  ")
        assert len(asked) <= 8
        assert "This car computes only while" in typed.text

        project.compute()
        assert fleet("status")["executed"] >= 36

        for change, reason in (
            ({"plugged_in": "false", "shift_state": "D", "state": "driving"}, "is being driven"),
            ({"battery_level": "41", "rated_battery_range_km": "187"}, "battery 41 %"),
            ({"state": "asleep"}, "the car is asleep"),
            ({"state": "offline"}, "the car is asleep"),  # as many have reported it since 2024
        ):
            wait_until("it may compute", lambda: not fleet("status")["paused"], 300)
            car.say(**change)
            state_becomes(reason)
            status = fleet("status")
            print(change, status["state"]["sentence"])
            assert status["paused"]
            car.say(**PARKED)
