"""Verify the results of each release from 0.2.0 on, and write them again from their data folders.

``results.tar.xz`` has each job of ``make_files.py`` in every form. ``closed-network`` of 0.2.0 is
from
``submit`` on a closed network of two nodes. ``near`` and its page are from
``tests/spec/folders.py``, with a tally in which a result beyond the tolerance passed.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet
import pytest
from click.testing import CliRunner

from p2pfleet import Client
from p2pfleet.cli.main import cli
from p2pfleet.core.model.ids import peer_text
from p2pfleet.evidence.reader import read_manifest
from tests.compat.released import Release, command, folder_of, restricted, text_of
from tests.compat.releases import since

RELEASE = Release("0.2.0")
RELEASES = {name: Release(name) for name in since("0.2.0")}
JOBS = {key: one.facts["jobs"] for key, one in RELEASES.items()}
GROUPS = {key: one.facts["groups"] for key, one in RELEASES.items() if "groups" in one.facts}
"""Tasks of several jobs: in parts, with a retry, and with both."""
WITH_EVIDENCE = {key: JOBS[key] | groups for key, groups in GROUPS.items()}
FILES = ("rows.jsonl", "rows.csv", "rows.npz", "rows.parquet")


def each_of(jobs: dict[str, dict[str, Any]]) -> pytest.MarkDecorator:
    pairs = [(version, name) for version, names in jobs.items() for name in names]
    return pytest.mark.parametrize(("version", "name"), pairs)


@pytest.fixture(autouse=True)
def no_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "none"))


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("releases")
    for version, release in RELEASES.items():
        (folder / version).mkdir()
        release.unpack(folder / version)
    return folder


@pytest.fixture(scope="module")
def node(unpacked: Path) -> Iterator[Callable[[str, str], Path]]:
    """Keep a node running in the data folder in use, so that no command has to start one."""
    with ExitStack() as stack:

        @functools.lru_cache(maxsize=1)
        def start(version: str, name: str) -> Path:
            stack.close()
            RELEASES[version].set_clock(stack.enter_context(pytest.MonkeyPatch.context()))
            folder = unpacked / version / name
            stack.enter_context(Client(data_dir=folder, volunteer_timeout_s=None)).status()
            return folder

        yield start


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


@each_of(JOBS)
def test_the_folder_and_the_report_verify(version: str, name: str, unpacked: Path) -> None:
    job, old = RELEASES[version].facts["jobs"][name], unpacked / version / "written" / name
    without_page = (version, name) == ("0.2.0", "closed")  # that release could not write it
    for path in [old / "results"] if without_page else [old / "results", old / "report.html"]:
        found = command("verify", path, "--publisher", job["publisher"])
        assert (found["settled"], found["failed"]) == (job["show"]["units"], 0)


@each_of(JOBS)
def test_a_stored_job_gives_the_same_results(
    version: str, name: str, node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = node(version, folder_of(name))
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(home))
    job, old = RELEASES[version].facts["jobs"][name], home.parent / "written" / name
    assert restricted(command("job", "show", job["id"]), job["show"]) == job["show"]
    for file in FILES:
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
    assert "/example/" not in str(report), "it names a folder of the publisher"
    del released["job"]  # as in `job show`, and counters that a restart resets
    released.get("parts", {}).pop("reports", None)  # hashes of reports with such counters
    assert restricted(report, released) == released


@each_of(WITH_EVIDENCE)
def test_the_evidence_verifies_its_file_but_not_a_changed_one(
    version: str, name: str, unpacked: Path, tmp_path: Path
) -> None:
    old = unpacked / version / "written" / name
    signer = ("--publisher", WITH_EVIDENCE[version][name]["publisher"])
    for file in FILES:
        assert command("verify", old / file, *signer)["verified"], file

    first, *others = (old / "rows.jsonl").read_bytes().splitlines()
    changed = tmp_path / "rows.jsonl"
    first = json.dumps(json.loads(first) | {"error": "changed"}).encode()
    changed.write_bytes(b"\n".join([first, *others, b""]))
    words = ["verify", str(changed), "--evidence", str(old / "rows.jsonl.evidence"), *signer]
    result = CliRunner().invoke(cli, [*words, "--json"])
    assert (result.exit_code, json.loads(result.stdout)["verified"]) == (1, False)


@each_of(GROUPS)
def test_the_results_of_parts_and_retries_verify_with_as_many_units(
    version: str, name: str, unpacked: Path
) -> None:
    old, group = unpacked / version / "written" / name, GROUPS[version][name]
    for form, released in group["verify"].items():
        found = command("verify", old / form, "--publisher", group["publisher"])
        assert (found["verified"], found["job"]) == (True, released["job"]), form
        assert found["settled"] >= released["settled"], form


@each_of(GROUPS)
def test_stored_parts_and_retries_give_the_same_results(
    version: str, name: str, node: Any, tmp_path: Path
) -> None:
    home = node(version, "groups")
    old, place = home.parent / "written" / name, ("--data-dir", home)
    for file in (*FILES, "results"):
        command("job", "results", GROUPS[version][name]["id"], "--output", tmp_path / file, *place)
        assert command("verify", tmp_path / file, *place)["verified"], file
    for file in FILES:
        assert content(tmp_path / file) == content(old / file), file

    def outputs(folder: Path) -> dict[Path, Any]:
        return {file.relative_to(folder): content(file) for file in folder.rglob("outputs/*")}

    assert outputs(tmp_path / "results") == outputs(old / "results") != {}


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
