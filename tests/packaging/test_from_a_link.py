"""A machine without p2pfleet runs the command on a project's page, and computes for a job."""

from __future__ import annotations

import hashlib
import json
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
from tests.packaging.stranger import Project, new_project, terminal
from tests.support.browser.public_page import hosted
from tests.support.installation import _copy_checkout

pytestmark = [pytest.mark.packaging, pytest.mark.e2e, pytest.mark.long, wants_hosts]


@pytest.mark.parametrize("named", [True, False], ids=["named source", "the page itself"])
def test_from_a_link_to_computing(tmp_path: Path, named: bool) -> None:
    if not wheels.folder().is_dir():
        pytest.skip("the pinned packages are missing: run `make fetch`")
    home, www = tmp_path / "home", tmp_path / "www"
    for folder in (home / "bin", home / "tmp", www):
        folder.mkdir(parents=True)
    (home / "bin" / "python3").symlink_to(Path(sys.executable).resolve())
    variables = {
        "HOME": str(home), "PATH": f"{home}/bin:/usr/bin:/bin", "TMPDIR": str(home / "tmp"),
        "LANG": "C.UTF-8", "SHELL": "/bin/bash", "PIP_NO_INDEX": "1", "UV_OFFLINE": "1",
        **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), str(wheels.folder())),
    }  # fmt: skip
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
