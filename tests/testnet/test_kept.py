"""The folder of an unfinished ``--local`` job: its reuse, locking and deletion."""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path

import pytest

from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.kept import KEPT_DAYS, kept_folder


@pytest.fixture(autouse=True)
def _cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_concurrent_commands_get_separate_folders_and_a_later_one_resumes() -> None:
    with kept_folder("a", Interruptions()) as first, kept_folder("a", Interruptions()) as second:
        assert first.path.exists()
        assert first != second
        second.keep("job")
    assert not first.path.exists()
    with kept_folder("a", Interruptions()) as later:
        assert (later, later.is_kept) == (second, True)
        later.release()
    assert not second.path.exists()


@pytest.mark.parametrize(("days", "stays"), [(KEPT_DAYS - 1, True), (KEPT_DAYS + 1, False)])
def test_any_command_deletes_an_abandoned_folder(days: int, stays: bool) -> None:
    with kept_folder("a", Interruptions()) as old:
        old.keep("job")
    (mark,) = old.path.iterdir()
    os.utime(mark, (time.time() - days * 86_400,) * 2)
    with kept_folder("b", Interruptions()):
        assert old.path.exists() == stays


def test_the_temporary_folder_replaces_an_unusable_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cache").touch()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with kept_folder("a", Interruptions()) as folder:
        assert folder.path.parent == tmp_path / f"p2pfleet-local-{os.getuid()}"
