"""Every command, flag, configuration key, API name and import path of a release still exists."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from pathlib import Path

import click
import pytest

import p2pfleet
from p2pfleet._compat import MOVED
from p2pfleet.cli.options import common
from p2pfleet.cli.output import Output
from tests.compat import surface

RELEASES = pytest.mark.parametrize(
    "file", sorted(Path(__file__).parent.glob("data/*/names.json")), ids=lambda p: p.parent.name
)
GONE = {"p2pfleet.core.model.needs:known_before_1_7"}
"""Only a release's generator of protocol vectors imports these, for rules that no longer exist."""


@RELEASES
@pytest.mark.parametrize("kind", ["commands", "keys", "api"])
def test_no_released_name_is_missing(file: Path, kind: str) -> None:
    released = set(json.loads(file.read_text())[kind])
    assert len(released) > 200
    assert sorted(released - set(getattr(surface, kind)())) == []


@RELEASES
def test_every_released_import_works(file: Path) -> None:
    released = json.loads(file.read_text())["imports"]
    assert len(released) > 200
    assert [name for name in released if not (name in GONE or surface.exists(name))] == []


def test_every_old_path_leads_to_a_module() -> None:
    assert [old for old in MOVED if not surface.exists(f"{old}:__name__")] == []


@pytest.mark.parametrize(
    "path",
    [
        "api.generation.Completion",
        "api.terms.UnitFailed",
        "jobs.results.error_bound.ErrorBound",
        "jobs.tasks.sound.recordings.Recording",
    ],
)
def test_a_pickle_of_a_release_finds_the_class_of_its_results(path: str) -> None:
    module, _, name = path.rpartition(".")
    assert pickle.loads(f"cp2pfleet.{module}\n{name}\n.".encode()) is getattr(p2pfleet, name)


def test_an_old_path_gives_the_same_objects_and_is_loaded_on_demand() -> None:
    program = """
import sys, p2pfleet
assert {name for name in sys.modules if "p2pfleet." in name} == {"p2pfleet._compat"}
import p2pfleet.runtime.private_jobs
from p2pfleet.runtime.crypto import private_jobs
assert p2pfleet.runtime.private_jobs.JobLock is private_jobs.JobCipher
assert p2pfleet.runtime.private_jobs.Purpose is private_jobs.Purpose
assert private_jobs.__spec__.name == "p2pfleet.runtime.crypto.private_jobs"
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_the_common_options_pass_a_released_script_no_further_argument() -> None:
    given = []
    command = click.command()(common(click.pass_obj(lambda *arguments: given.extend(arguments))))
    command.main(["--json"], standalone_mode=False, obj=(output := Output()))
    assert given == [output]
    assert output.as_json
