"""Verify results that the code of release 0.2.0 (commit 14400b0) wrote. Never regenerate them.

``closed-network`` is from ``submit`` on a closed network of two nodes. ``near`` and its page are
from ``tests/spec/folders.py``, with a tally in which a result beyond the tolerance passed.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.core.model.ids import peer_text
from p2pfleet.jobs.results.reader import read_manifest

FILES = Path(__file__).parent / "data" / "0.2.0-results"


@pytest.fixture(autouse=True)
def no_identity(tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))


def command(*words):
    result = CliRunner().invoke(cli, list(map(str, words)))
    assert result.exit_code == 0, result.output
    return result.stdout


def verify(path, folder):
    publisher = read_manifest(FILES / folder).manifest.publisher
    return command("verify", path, "--publisher", peer_text(publisher))


def test_a_folder_of_a_closed_network_verifies_and_gives_a_report(tmp_path):
    folder, page = FILES / "closed-network", tmp_path / "report.html"
    assert "every certificate and every output holds" in verify(folder, folder.name)
    command("job", "report", "--results", folder, "--html", page)
    assert "text matches its evidence" in verify(page, folder.name)


@pytest.mark.parametrize("name", ["near", "near.html"])
def test_differences_that_the_release_accepted_are_outside_its_bound(name):
    told = verify(FILES / name, "near")
    assert "under 34 % are wrong" in told
    assert "no bound covers the differences beyond the tolerance" in told
