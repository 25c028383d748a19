"""Joining and running under a container's restrictions, imitated by ``container.py``."""

import errno
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.durable_file import remedy_for
from p2pfleet.node.project.description.files import sign_project
from p2pfleet.resources import resource_path
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.system import files
from p2pfleet.system.browsers import find_browser

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

COMPOSE = resource_path("nodes", "volunteer", "compose.yaml")
UNTIL_IT_ANSWERS = """p2pfleet {} >&2 & node=$!
until p2pfleet status --json >/dev/null 2>&1; do jobs -r | grep -q . || exit 9; sleep 1; done
p2pfleet status --json; kill $node; wait $node"""


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    owner = Signer(bytes(32))
    parameters = NetworkParameters("birds", owner=owner.peer)
    sign_project(tmp_path, parameters, owner, 1, name="Birds", page="https://birds.invalid")
    (tmp_path / "volume").mkdir(0o700)
    return tmp_path / "volume"


def inside(volume: Path, limits: str, script: str, **env: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script, in which ``$LINK`` names a project."""
    known = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "P2PFLEET_DATA_DIR": str(volume),
        "LINK": str(volume.parent / "project.json"),
    }
    container = [sys.executable, str(Path(__file__).with_name("container.py")), str(volume), limits]
    return subprocess.run(
        [*container, "bash", "-ec", script], env=os.environ | known | env, text=True,
        stdin=subprocess.DEVNULL, capture_output=True, timeout=300, check=False,
    )  # fmt: skip


def test_the_compose_file_joins_and_runs_on_a_poor_volume(volume: Path) -> None:
    service = yaml.safe_load(COMPOSE.read_text())["services"]["p2pfleet"]
    build = COMPOSE.parent / service["build"]["context"] / service["build"]["dockerfile"]
    assert Path(os.path.normpath(build)).is_file()
    assert (service["read_only"], service["tmpfs"]) == (True, ["/tmp"])
    limits = "no-namespaces,read-only-root,tmpfs,noexec,no-chmod,no-sockets"
    join = "p2pfleet join $LINK --no-start --agree --name Ann >&2\n"

    done = inside(volume, limits, join + UNTIL_IT_ANSWERS.format(*service["command"]))

    assert done.returncode == 0, done.stderr
    status = json.loads(done.stdout)
    assert (status["display_name"], status["project"]["name"]) == ("Ann", "Birds")
    assert ("would run no jobs" in done.stderr) == (status["sandbox"]["grade"] == "C")


JOIN = "p2pfleet join $LINK --profile publisher"


@pytest.mark.parametrize(
    ("limits", "script", "remedy"),
    [
        ("read-only", JOIN, "without ':ro'"),
        ("size=4k", JOIN, "Free some space"),
        ("no-links", JOIN, "without hard links"),
        (
            "no-locks",
            f"{JOIN}; cd $P2PFLEET_DATA_DIR; echo a >a.txt; p2pfleet embed m a.txt --output o.npz",
            "local disk or volume",
        ),
        ("read-only-root", JOIN, "--tmpfs /tmp"),
        ("read-only-root,tmpfs", f"P2PFLEET_DATA_DIR= {JOIN}", "another --data-dir"),
        ("", f"chmod 0 $P2PFLEET_DATA_DIR; {JOIN}", "belongs to you"),
    ],
    ids=["read-only", "full", "no links", "no locks", "no /tmp", "no HOME", "closed"],
)
def test_a_volume_that_cannot_work_gets_its_remedy(volume, limits, script, remedy) -> None:
    done = inside(volume, limits, script)
    volume.chmod(0o700)

    assert done.returncode in (1, 2)
    assert remedy in done.stderr
    assert "Internal error" not in done.stderr


def test_a_volume_of_another_owner_names_both_users(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 10001)

    remedy = remedy_for(PermissionError(errno.EACCES, "denied"), tmp_path / "a" / "b")

    assert f"{tmp_path} belongs to uid {os.getuid()}, and p2pfleet runs as uid 10001" in remedy


def test_a_folder_that_cannot_be_synced_is_no_error(tmp_path, monkeypatch) -> None:
    def refuse(_: int) -> None:
        raise OSError(code, "refused")

    monkeypatch.setattr(os, "fsync", refuse)
    code = errno.EINVAL
    files.sync_folder(tmp_path)
    code = errno.EIO
    with pytest.raises(OSError, match="refused"):
        files.sync_folder(tmp_path)


needs_browser = pytest.mark.skipif(find_browser() is None, reason="needs Chromium")


@needs_browser
def test_no_browser_is_offered_whose_own_sandbox_is_denied(volume: Path) -> None:
    done = inside(volume, "no-namespaces,no-landlock", "p2pfleet join $LINK --agree --json")

    found = json.loads(done.stdout)["sandbox"]
    assert (found["runs_jobs"], found["browser"]) == (False, False)
    assert "Landlock" in found["problem"]
    assert "did not start" in found["problem"]
    assert done.stderr.index("would run no jobs") < done.stderr.index("Birds")
    assert "--browser" not in done.stderr


@needs_browser
def test_a_browser_that_was_stripped_of_its_sandbox_is_refused(volume: Path) -> None:
    wrapper = volume.parent / "browser"
    wrapper.write_text(f'#!/bin/sh\nexec {find_browser()} --no-sandbox "$@"\n')
    wrapper.chmod(0o700)

    done = inside(
        volume, "no-mount", "p2pfleet join $LINK --agree --browser", CHROMIUM=str(wrapper)
    )

    assert (done.returncode, "without its sandbox" in done.stderr) == (2, True)
    assert not list(volume.iterdir())


@pytest.mark.long
@needs_browser
def test_a_browser_with_a_sandbox_takes_the_place_of_a_weak_one(volume: Path) -> None:
    joins = "p2pfleet join $LINK --agree >&2; p2pfleet join $LINK --browser >&2\n"

    done = inside(volume, "no-mount,no-landlock", joins + UNTIL_IT_ANSWERS.format("run"))

    assert done.stderr.count("would run no jobs") == 1, done.stderr
    assert "join with --browser" in done.stderr
    stated = json.loads(done.stdout)["sandbox"]
    assert (stated["grade"], stated["backend"]["name"]) == ("B", "browser")
    assert stated["properties"][0]["name"] == "admission", "the weak sandbox loads no model"
