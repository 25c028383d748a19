"""Verify the results that release 0.2.0 wrote, and write them again from its data folders.

``results.tar.xz`` has each job of ``make_files.py`` in every form. ``closed-network`` is from
``submit`` on a closed network of two nodes. ``near`` and its page are from
``tests/spec/folders.py``, with a tally in which a result beyond the tolerance passed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet
import pytest

from p2pfleet import Client
from p2pfleet.core.model.ids import peer_text
from p2pfleet.jobs.results.reader import read_manifest
from tests.compat.released import Release, command, text_of

RELEASE = Release("0.2.0")
JOBS = RELEASE.facts["jobs"]
WORDING = {"sentence"}
"""Fields of text for people, which may change."""


@pytest.fixture(autouse=True)
def no_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "none"))


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    RELEASE.unpack(folder)
    return folder


@pytest.fixture(scope="module")
def nodes(unpacked: Path) -> Iterator[None]:
    """Keep a node running in each data folder, so that no command has to start one."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as clients:
        RELEASE.set_clock(patch)
        for name in ("data", "closed"):
            client = Client(data_dir=unpacked / name, volunteer_timeout_s=None)
            clients.enter_context(client).status()
        yield


def verify(path: Path, folder: Path) -> str:
    publisher = read_manifest(folder).manifest.publisher
    return text_of("verify", path, "--publisher", peer_text(publisher))


def content(file: Path) -> Any:
    """Return the values in a file, with their types and order."""
    if file.suffix == ".npz":
        return [(name, x.dtype, x.shape, x.tobytes()) for name, x in np.load(file).items()]
    if file.suffix == ".parquet":
        table = pyarrow.parquet.read_table(file)
        return table.schema.names, table.schema.types, table.to_pylist()
    return file.read_text("utf-8")


def restricted(new: Any, old: Any) -> Any:
    """Return ``new`` without the fields that were added since ``old``, and in its wording."""
    if isinstance(new, dict) and isinstance(old, dict):
        kept = (key for key in old if key in new)
        return {key: old[key] if key in WORDING else restricted(new[key], old[key]) for key in kept}
    if isinstance(new, list) and isinstance(old, list) and len(new) == len(old):
        return list(map(restricted, new, old))
    return new


@pytest.mark.parametrize("name", JOBS)
def test_the_folder_and_the_report_verify(name: str, unpacked: Path) -> None:
    folder = unpacked / "written" / name / "results"
    paths = [folder] if name == "closed" else [folder, folder.with_name("report.html")]
    for path in paths:
        found = command("verify", path, "--publisher", JOBS[name]["publisher"])
        assert (found["settled"], found["failed"]) == (JOBS[name]["show"]["units"], 0)


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("name", JOBS)
def test_a_stored_job_gives_the_same_results(
    name: str, unpacked: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(unpacked / (name if name == "closed" else "data")))
    job, old = JOBS[name], unpacked / "written" / name
    assert restricted(command("job", "show", job["id"]), job["show"]) == job["show"]
    for file in ("rows.jsonl", "rows.csv", "rows.npz", "rows.parquet"):
        command("job", "results", job["id"], "--output", tmp_path / file)
        assert content(tmp_path / file) == content(old / file), file

    folder, old = tmp_path / "results", old / "results"
    command("job", "results", job["id"], "--output", folder)
    command("verify", folder)
    assert [(file.name, content(file)) for file in sorted(folder.glob("outputs/*"))] == [
        (file.name, content(file)) for file in sorted(old.glob("outputs/*"))
    ]
    for file in ("manifest.json", "certificates.jsonl"):
        assert content(folder / file) == content(old / file), file
    report, released = (json.loads(content(each / "report.json")) for each in (folder, old))
    del released["job"]  # as in `job show`, and counters that a restart resets
    assert restricted(report, released) == released


def test_a_folder_of_a_closed_network_verifies_and_gives_a_report(tmp_path: Path) -> None:
    folder, page = RELEASE.files / "closed-network", tmp_path / "report.html"
    assert "every certificate and every output holds" in verify(folder, folder)
    text_of("job", "report", "--results", folder, "--html", page)
    assert "text matches its evidence" in verify(page, folder)


@pytest.mark.parametrize("name", ["near", "near.html"])
def test_differences_that_the_release_accepted_are_outside_its_bound(name: str) -> None:
    told = verify(RELEASE.files / name, RELEASE.files / "near")
    assert "under 34 % are wrong" in told
    assert "no bound covers the differences beyond the tolerance" in told
