"""The releases, taken from the git history."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.archives import extract
from tests.compat.releases import RELEASES
from tests.foreground import sitecustomize


def with_version(*versions: str) -> pytest.MarkDecorator:
    """Run a test for each release, with its code as ``old`` and its name as ``version``."""
    pairs = [(one, one) for one in versions]
    return pytest.mark.parametrize(("old", "version"), pairs, ids=versions, indirect=["old"])


@pytest.fixture(scope="session")
def old(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    """The code of 0.1.0, or of the release that the test is parametrized with."""
    commit = RELEASES[getattr(request, "param", "0.1.0")]
    folder = tmp_path_factory.mktemp("release")
    archive = subprocess.run(
        ["git", "archive", commit], cwd=Path(__file__).parents[2], capture_output=True, check=True
    )
    extract(archive.stdout, folder)
    # Tests replace PYTHONPATH with this folder, and its nodes must not starve either.
    shutil.copy(sitecustomize.__file__, folder)
    return folder
