"""The manual's command installs p2pfleet into a researcher's environment, and breaks nothing."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest
from packaging.requirements import Requirement

from tests.packaging.conftest import CHECKOUT
from tests.support.installation import FOLDERS, MODEL, TEST_TOOLS, TEXTS, run

pytestmark = pytest.mark.packaging

UV = (sys.executable, "-m", "uv")
BESIDE_TRANSFORMERS_4 = {"huggingface-hub": "0.34.0", "tokenizers": "0.22.2"}
EMBED = f"""
import numpy, p2pfleet, transformers
assert transformers.AutoTokenizer.from_pretrained({MODEL[3:]!r}).tokenize("A cat") == ["a", "cat"]
with p2pfleet.Client.local() as client:
    numpy.save("vectors.npy", client.embed({MODEL!r}, {TEXTS!r}, normalize=True))
"""


def documented(page: str) -> str:
    """Return the first block of commands in ``page`` that calls ``uv pip``."""
    return re.findall(r"(?m)(?:^    uv pip .*\n)+", (CHECKOUT / "docs" / page).read_text())[0]


def packages(venv: Path) -> set[str]:
    return set(run(*UV, "pip", "freeze", "--python", venv).splitlines())


def create(venv: Path, *requirements: str) -> set[str]:
    run(*UV, "venv", "--python", sys.executable, venv)
    run(*UV, "pip", "install", "--python", venv, *requirements)
    return packages(venv)


def install(venv: Path) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    env = os.environ | {"VIRTUAL_ENV": str(venv), "PATH": path}
    words = ["sh", "-ec", documented("python.md")]
    return subprocess.run(words, cwd=CHECKOUT, env=env, capture_output=True, text=True, check=False)


def test_both_pages_give_the_command_that_keeps_the_installed_versions() -> None:
    assert documented("python.md") == documented("install.md")
    assert "--constraints" in documented("python.md")


def test_the_extra_models_accepts_what_transformers_4_needs() -> None:
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    needs = {one.name: one for one in map(Requirement, project["optional-dependencies"]["models"])}
    for name, version in BESIDE_TRANSFORMERS_4.items():
        assert version in needs[name].specifier, name


@pytest.mark.long
def test_transformers_4_and_p2pfleet_work_in_one_program(tmp_path: Path) -> None:
    venv, pins = tmp_path / "venv", map("==".join, BESIDE_TRANSFORMERS_4.items())
    before = create(venv, "transformers==4.57.6", *pins, *TEST_TOOLS, "httpx2")
    done = install(venv)
    assert done.returncode == 0, done.stderr
    assert before < packages(venv)

    python, env = venv / "bin" / "python", {key: str(tmp_path / key) for key in FOLDERS}
    run(python, "-c", EMBED, folder=tmp_path, **env)
    cat, kitten, rates = np.load(tmp_path / "vectors.npy")
    assert cat @ kitten > 0.5 > cat @ rates

    roots = "test_each_client_uses_those_roots_and_explains_a_refusal[ask_hub]"
    suites = "tests/models/test_resolving.py", f"tests/system/test_tls.py::{roots}"
    assert " passed" in run(python, "-m", "pytest", "--basetemp", tmp_path / "tests", *suites)


@pytest.mark.long
def test_a_conflict_is_named_and_changes_nothing(tmp_path: Path) -> None:
    older = "tokenizers==0.21.4"  # as transformers 4.55 needs it
    before = create(tmp_path, older)
    done = install(tmp_path)
    assert (done.returncode, older in done.stderr) == (1, True), done.stderr
    assert packages(tmp_path) == before
