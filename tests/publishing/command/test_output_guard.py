"""Saving again replaces what p2pfleet wrote, and keeps what the user changed."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence import folder_swap
from p2pfleet.evidence.folder import check_results_folder
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.publishing.command.destination import checked_destination
from p2pfleet.publishing.records.output_names import FORMATS
from p2pfleet.tables.inputs.evidence import Stated
from p2pfleet.tables.outputs import output_guard
from p2pfleet.tables.outputs.output_guard import OutputGuard, sha256_of
from p2pfleet.tasks.openai_batch import write_error_file
from tests.support.jobs.results import Job


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(output_guard, "cache_folder", lambda: tmp_path / "cache")
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


def tree(folder):
    files = filter(Path.is_file, folder.rglob("*"))
    return {one.relative_to(folder).as_posix(): one.read_text() for one in files}


def reasons(guard):
    return [one.reason for one in guard.kept]


def save(path, value, **about):
    def unsigned(**_):
        raise P2pfleetError("no key.", "None.")

    (root := path.parent.with_name(f"data{value}")).mkdir()
    job = Job(root)
    job.node.results = unsigned
    job.units({"embedding": np.float32([[value, 0]])})
    job.rows(("in.csv", {"id": [1]}, [(0, 0)]), task={"kind": "embed", **about})
    results = job.results()
    results.save(path, path.suffix[1:], partial(scratch_folder, root))
    assert all(one.copy.name in " ".join(job.notes) for one in results.guard.kept)
    return reasons(results.guard)


@pytest.mark.parametrize("form", FORMATS)
def test_a_table_is_replaced_only_if_nothing_is_lost(home, form):
    (path := home / f"out.{form}").write_text("mine")
    assert (save(path, 1), save(path, 2)) == (["unknown"], [])
    path.write_text("edited")
    assert save(path, 3) == ["changed"]
    full = path.read_bytes()
    assert (save(path, 4, limit=1), save(path, 5, limit=1), save(path, 6)) == (["limit"], [], [])
    assert [one.read_bytes() for one in sorted(home.glob("*kept*"))] == [b"mine", b"edited", full]


def test_evidence_or_equal_content_stands_in_for_a_record(home):
    (path := home / "out.csv").write_text("rows")
    assert OutputGuard().make_room(path, "new", Stated(sha256_of(path))) is None
    assert OutputGuard().make_room(path, sha256_of(path)) is None
    assert OutputGuard(limit=1).make_room(path, "new", Stated(sha256_of(path)))


@pytest.mark.parametrize("line", ['{"error": null}\n', '{"error": 2}\n'])
def test_an_edited_error_file_is_kept(home, line):
    (output := home / "a.jsonl").write_text(failed := '{"id": "batch_req_1", "response": null}\n')
    write_error_file(output, print, OutputGuard()).write_text(failed + "mine")
    output.write_bytes(line.encode())
    write_error_file(output, print, OutputGuard())
    assert tree(home)["a.errors.kept-1.jsonl"] == failed + "mine"


def test_a_folder_of_subtitles_has_one_run_and_every_edit(home):
    def run(**texts):
        with (guard := OutputGuard()).filling(folder, ".srt"):
            for name, text in texts.items():
                guard.update(folder / f"{name}.srt", text.encode())
        return reasons(guard)

    (folder := home / "s").mkdir()
    assert run(a="1", b="1", c="1", d="1", e="1") == []
    for name in ("a", "b", "c", "own"):
        (folder / f"{name}.srt").write_text("mine")
    assert run(a="1", b="2", d="2") == ["changed"] * 3
    assert tree(folder) == {"a.srt": "mine", "b.srt": "2", "d.srt": "2", "own.srt": "mine"}
    assert tree(home / "s.kept-1") == {"b.srt": "mine", "c.srt": "mine"}


def swap(folder, output, name="embed", limit=None, meanwhile=lambda: None):
    with folder_swap.swapping(
        check_results_folder(folder), guard := OutputGuard(limit=limit)
    ) as new:
        meanwhile()
        (new / "outputs").mkdir(parents=True)
        (new / "outputs" / output).touch()
        (new / "certificates.jsonl").touch()
        (new / "report.json").write_text(json.dumps({"job": {"id": output, "name": name}}))
    return reasons(guard)


def test_a_results_folder_has_one_run_and_the_users_files(home):
    swap(folder := home / "out", "1")
    (folder / "notes.txt").touch()
    assert swap(folder, "2") == []
    assert set(tree(folder)) == {"outputs/2", "certificates.jsonl", "report.json", "notes.txt"}
    (folder / "outputs" / "mine").touch()
    assert swap(folder, "3") == ["changed"]
    assert set(tree(home / "out.kept-1" / "outputs")) == {"2", "mine"}
    assert swap(folder, "4", limit=1) == ["limit"]
    assert swap(folder, "5", "classify") == ["other_job"]
    with pytest.raises(P2pfleetError, match="overwrite the input"):
        checked_destination(folder, [folder / "outputs" / "5"])


def test_a_failed_or_overtaken_write_leaves_complete_results(home):
    swap(folder := home / "out", "1")
    for event, left in ((home.rmdir, "1"), (partial(swap, folder, "3"), "3")):
        with pytest.raises(P2pfleetError):
            swap(folder, "2", meanwhile=event)
        assert set(tree(folder / "outputs")) == {left}


def test_an_interrupted_swap_has_no_report_and_can_be_repeated(home, monkeypatch):
    def once(source, target):
        shutil.move(source, target)
        raise KeyboardInterrupt

    swap(folder := home / "out", "1")
    monkeypatch.setattr(folder_swap, "replace", once)
    with pytest.raises(KeyboardInterrupt):
        swap(folder, "2")
    assert not (folder / "report.json").exists()
    monkeypatch.setattr(folder_swap, "replace", shutil.move)
    swap(folder, "3")
    assert set(tree(folder)) == {"outputs/3", "certificates.jsonl", "report.json"}
