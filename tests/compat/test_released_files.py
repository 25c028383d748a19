"""Open the files that ``make_files.py`` wrote with release 0.1.0, through the command line.

The release's results folder and reports are in ``tests/spec/format_1`` (opened by
``tests/cli/jobs/test_signed_results.py``), and its checkpoint is in ``tests/training/format_1``
(opened by ``tests/training/test_fit.py``).
"""

from __future__ import annotations

import json
import shutil
import tarfile
import time
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.config.node_file import load_config

FILES = Path(__file__).parent / "data" / "0.1.0"
FACTS = json.loads((FILES / "facts.json").read_text())


@pytest.fixture(autouse=True)
def day_of_writing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the clock back, because jobs and invitations expire."""
    offset, time_ns = FACTS["written_ns"] - time.time_ns(), time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + offset)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with tarfile.open(FILES / "data-folder.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    folder = tmp_path / "data"
    folder.chmod(0o700)
    # Some commands start a node: keep it on loopback.
    config = folder / "node.toml"
    config.write_text('listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\n' + config.read_text())
    return folder


def command(*words: object) -> Any:
    result = CliRunner().invoke(cli, [*map(str, words), "--json"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_the_data_folder_keeps_its_identity_and_both_jobs(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfleet.cli.jobs.reattach.CONNECT_S", 0.5)  # there are no peers to find
    assert command("identity", "show")["peer"] == FACTS["publisher"]
    jobs = {
        job["id"]: (job["name"], job["state"], job["settled"], job["units"])
        for job in command("job", "list")
    }
    assert jobs == {
        FACTS["finished"]: ("done", "completed", 3, 3),
        FACTS["unfinished"]: ("waiting", "active", 0, 2),
    }


def test_the_finished_job_gives_signed_results(data: Path, tmp_path: Path) -> None:
    results = tmp_path / "results"
    command("job", "results", FACTS["finished"], "--output", results)
    assert command("verify", results)["publisher"] == FACTS["publisher"]
    outputs = [dict(np.load(file)) for file in sorted((results / "outputs").iterdir())]
    assert [each["channel"].tolist() for each in outputs] == [[1160], [1161], [1162]]
    assert [each["snr"].tolist() for each in outputs] == [[16 * 9 - 16]] * 3


def test_the_identity_export_imports_with_its_network(tmp_path: Path) -> None:
    secret = tmp_path / "passphrase"
    secret.touch(0o600)
    secret.write_text(FACTS["passphrase"])
    folder = ("--data-dir", tmp_path / "imported")
    command("identity", "import", FILES / "identity.export", "--passphrase-file", secret, *folder)
    shown = command("identity", "show", *folder)
    assert (shown["peer"], shown["network"]) == (FACTS["member"], FACTS["network"])
    assert shown["closed"]


def test_the_invitation_joins_the_network_of_the_network_file(tmp_path: Path) -> None:
    joined = command("network", "join", FILES / "invitation.txt")
    assert (joined["network"], joined["name"]) == (FACTS["network"], "guest")
    network = Path(shutil.copy(FILES / "network.toml", tmp_path))
    network.chmod(0o600)
    assert load_config(None, network=network).network.id.hex() == FACTS["network"]["id"]


@pytest.mark.parametrize("profile", ["bootstrap", "publisher", "vehicle", "volunteer"])
def test_node_toml_keeps_its_meaning(profile: str, tmp_path: Path) -> None:
    file, network = FILES / f"{profile}.toml", Path(shutil.copy(FILES / "network.toml", tmp_path))
    network.chmod(0o600)
    config, written = load_config(file, network=network), tomllib.loads(file.read_text())
    assert list(config.roles) == written["roles"]
    for key in ("slots", "memory_mb", "disk_mb", "custody_mb", "cpu_percent"):
        assert getattr(config, key) == written.get(key, getattr(config, key)), key
    for key, value in written.get("energy", {}).items():
        if type(value) in (int, float):
            assert getattr(config.energy, key) == value, key


def test_the_files_name_no_path_of_the_machine_that_wrote_them(data: Path) -> None:
    for file in filter(Path.is_file, [*FILES.iterdir(), *data.rglob("*")]):
        assert not any(top in file.read_bytes() for top in (b"/tmp/", b"/root/", b"/work/")), file
