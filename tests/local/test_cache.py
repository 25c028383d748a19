"""The kept folders of local networks: which one a command gets, and when they are deleted."""

from __future__ import annotations

import json
import os
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

import pytest
import trio
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.installation import removal
from p2pfleet.local import cache
from p2pfleet.local.cache import SAVED_DAYS, UNSAVED_DAYS, KeptFolder, Purpose, key_of
from p2pfleet.local.cached_jobs import trim
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.tables.outputs import output_guard

JOB_BYTES = 100_000


def claim(model: str = "m", command: str = "typed", inputs: str = "i"):
    return cache.kept_folder(Purpose(key_of(model), key_of(command), inputs), Interruptions())


def run(model: str, job: str, days_ago: float = 0, saved: bool = True) -> Path:
    """Leave a job as its command would have; return the file that stands for its results."""
    then = time.time() - days_ago * 86_400
    with patch("time.time", lambda: then), claim(model, job) as folder:
        folder.keep(job, saved)
        (folder.path / job).write_bytes(bytes(JOB_BYTES))
    return folder.path / job


def trimmed(model: str) -> set[str]:
    """Enforce the limits as a command for ``model`` does; return the jobs that stay anywhere."""

    async def remove(_, job: str) -> None:
        (folder.path / job).unlink()

    with claim(model) as folder, patch("p2pfleet.local.cached_jobs.remove_job", remove):
        trio.run(trim, folder, None)
    return {path.name for path in folder.path.parent.glob("*/?")}


def test_concurrent_commands_get_a_folder_each_and_return_to_it() -> None:
    with claim("m", "a", "a.csv") as first:
        first.keep("1", saved=True)
        with claim("m", "b", "b.csv") as second, claim() as unused:
            second.keep("2", saved=True)
    assert (first.displaced, second.displaced) == (False, True)
    assert set(first.path.parent.iterdir()) == {first.path, second.path} - {unused.path}
    for command, inputs, folder in [("a", "", first), ("x", "a.csv", first), ("x", "", second)]:
        with claim("m", command, inputs) as found:
            assert found.path == folder.path
    with claim("another model", "x") as found:
        assert not found.record.jobs


@pytest.mark.parametrize(("saved", "days"), [(True, SAVED_DAYS), (False, UNSAVED_DAYS)])
def test_a_command_deletes_old_folders_but_never_its_own(saved: bool, days: int) -> None:
    files = [run(name, "1", days + more, saved) for name, more in (("a", 2), ("b", 1), ("c", -1))]
    with claim("a"):
        assert [file.exists() for file in files] == [True, False, True]


def test_old_jobs_leave_a_folder_that_stays_in_use() -> None:
    run("m", "1", UNSAVED_DAYS + 1, saved=False)
    run("m", "2", SAVED_DAYS + 2, saved=False)
    run("m", "3", SAVED_DAYS + 1)
    run("m", "4", SAVED_DAYS - 1)
    run("m", "5")
    assert trimmed("m") == set("245")


@pytest.mark.parametrize(("room", "stay"), [(5, "123"), (4, "23"), (3, "3"), (2, ""), (0, "")])
def test_the_oldest_saved_results_make_room_but_never_the_latest(
    room: int, stay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("m", "u", 9, saved=False)
    run("interrupted", "v", 9, saved=False)
    run("busy", "w", 9)
    for job, model in enumerate("ambm", 1):
        run(model, str(job), 5 - job)
    monkeypatch.setattr(cache, "SAVED_BYTES", (room + 0.5) * JOB_BYTES)
    with claim("busy"):
        assert trimmed("m") == set(f"uvw{stay}4")


def test_a_folder_without_a_record_is_kept_and_given_to_no_command() -> None:
    path = cache.homes()[0] / f"{key_of('old')}-1"
    path.mkdir(parents=True)
    (path / "unfinished-job").write_text("1")
    with claim("m", "old") as folder:
        assert folder.path != path
    assert not cache.KeptFolder(path).is_saved


def test_a_damaged_record_loses_no_unsaved_work() -> None:
    file = run("m", "1", saved=False)
    file.with_name("kept.json").write_text("{")
    with claim("m") as folder:
        assert (folder.path, folder.is_saved, file.exists()) == (file.parent, False, True)


def test_remove_spares_folders_in_use_and_foreign_ones_and_asks_about_unsaved_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def command(*words: str):
        result = CliRunner().invoke(cli, ["cache", *words, "--json"])
        return result.exit_code, json.loads(result.stdout)

    assert command("list") == (0, [])
    (foreign := cache.homes()[0] / "photos").mkdir(parents=True)
    saved, unsaved, busy, read = (run(name, "1", saved=name != "b").parent for name in "abcd")
    monkeypatch.setattr(KeptFolder, "has_node", lambda folder: folder.path == read)
    with claim("c"):
        listed = {Path(one["path"]): (one["saved"], one["in_use"]) for one in command("list")[1]}
        assert listed == {saved: (1, 0), unsaved: (0, 0), busy: (1, 1), read: (1, 1)}
        assert command("remove")[0] == command("remove", "photos")[0] == 2
        assert "--yes" in command("remove", "--all")[1]["error"]["advice"]
        code, done = command("remove", saved.name)
        assert (code, done["freed_bytes"] // JOB_BYTES, unsaved.exists()) == (0, 1, True)
        code, done = command("remove", "--all", "--yes")
        assert (code, done["removed"]) == (1, [unsaved.name])
    assert set(foreign.parent.iterdir()) == {foreign, busy, read}


@pytest.mark.parametrize("variable", [cache.HOME_VARIABLE, "XDG_CACHE_HOME"])
def test_the_uninstaller_finds_the_kept_folders(variable: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv(cache.HOME_VARIABLE)
    monkeypatch.setenv(variable, str(tmp_path))
    assert run("m", "1").parent in removal.kept_folders()


def test_the_suite_keeps_its_folders_and_records_out_of_the_cache() -> None:
    for folder in (*cache.homes(), output_guard.cache_folder()):
        assert not folder.is_relative_to(cache.cache_folder())


def test_the_temporary_folder_replaces_an_unusable_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cache").touch()
    monkeypatch.delenv(cache.HOME_VARIABLE)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with claim() as folder:
        assert folder.path.parent == tmp_path / f"p2pfleet-local-{os.getuid()}"


def test_temporary_files_are_not_reported_as_cached_and_displace_nothing(monkeypatch) -> None:
    monkeypatch.setattr(cache, "SAVED_BYTES", 3 * JOB_BYTES)
    other, _ = run("other", "1"), run("m", "2")
    with claim() as folder:
        folder.publisher.mkdir()
        with scratch_folder(folder.publisher) as scratch:
            (scratch / "model.onnx").write_bytes(bytes(2**20))
            folder.make_room()
            assert (other.exists(), "(0.1 MiB)" in folder.whereabouts()) == (True, True)


@pytest.mark.parametrize(
    ("name", "saved", "kept"),
    [("node-1", True, False), ("node-1", False, True), ("network", False, False)],
)
def test_volunteers_count_as_cached_only_if_they_outlive_the_command(name, saved, kept) -> None:
    with claim() as folder:
        folder.keep("job", saved)
        (folder.path / name).mkdir()
        (folder.path / name / "node.sqlite").write_bytes(bytes(2**20))
        assert f"({kept:.1f} MiB)" in folder.whereabouts()
        assert folder.size() > 2**20
