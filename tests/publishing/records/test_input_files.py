"""Test the expansion of paths, folders and patterns into input files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.publishing.records import keywords
from p2pfleet.publishing.records.input_files import input_files
from p2pfleet.publishing.records.keywords import with_files
from tests.support.requests import flat_request


@pytest.fixture
def scans(tmp_path: Path) -> Path:
    for name in (
        "scan10.npy",
        "scan9.npy",
        "Scan1.NPZ",
        "deep/er/scan2.npy",
        "notes.txt",
        "[1].npy",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(b"x")
    return tmp_path


def names(folder: Path, *given: str) -> list[str]:
    return [str(file.relative_to(folder)) for file in input_files(folder / one for one in given)]


def test_patterns_and_folders_are_in_natural_order(scans: Path) -> None:
    assert names(scans, "scan*.npy") == ["scan9.npy", "scan10.npy"]
    assert names(scans, ".") == ["Scan1.NPZ", "[1].npy", "scan9.npy", "scan10.npy"]
    assert names(scans, "**/scan*.npy") == ["deep/er/scan2.npy", "scan9.npy", "scan10.npy"]
    assert names(scans, "scan10.npy", "scan9.npy") == ["scan10.npy", "scan9.npy"]


def test_a_file_with_a_name_like_a_pattern_is_that_file(scans: Path) -> None:
    assert names(scans, "[1].npy") == ["[1].npy"]


def test_a_pattern_that_matches_nothing_is_refused(scans: Path) -> None:
    for pattern in ("*.parquet", "de*", "gone/*"):
        with pytest.raises(P2pfleetError, match="no file matches") as caught:
            names(scans, pattern)
        assert caught.value.code == ExitCode.USAGE


def test_what_matches_has_to_be_a_file_with_something_in_it(scans: Path) -> None:
    os.mkfifo(scans / "a.npy")
    with pytest.raises(P2pfleetError, match="not a regular file"):
        names(scans, "*.npy")
    (scans / "a.npy").unlink()
    (scans / "a.npy").touch()
    with pytest.raises(P2pfleetError, match="is empty"):
        names(scans, "*.npy")


def test_very_many_files_are_left_to_the_node(scans: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model, pattern = scans / "notes.txt", scans / "scan*.npy"
    assert list(with_files(flat_request(), model, [pattern]).inputs) == [
        str(scans / "scan9.npy"), str(scans / "scan10.npy")
    ]  # fmt: skip
    monkeypatch.setattr(keywords, "INPUTS_NAMED", 1)
    assert list(with_files(flat_request(), model, [pattern]).inputs) == [str(pattern)]


def test_a_folder_gives_its_tables_only_if_it_has_no_arrays(tmp_path: Path) -> None:
    for name in ("b10.CSV", "b9.jsonl.gz", "._b10.CSV", "README.txt"):
        (tmp_path / name).write_text("x")

    assert [file.name for file in input_files([tmp_path])] == ["b9.jsonl.gz", "b10.CSV"]
    (tmp_path / "a.npz").write_text("x")
    assert input_files([tmp_path]) == [tmp_path / "a.npz"]
