"""Subtitles are kept if the new transcript lacks some of their windows."""

from __future__ import annotations

import shutil
from functools import partial

import pytest

from p2pfleet.api.job import JobWarning
from p2pfleet.api.tasks import segments
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.tables.outputs import output_guard
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from tests.sound import tiny
from tests.support.jobs.results import Job


@pytest.fixture
def results(tmp_path, monkeypatch):
    """Give the results of a recording with two windows, of which only ``done`` are finished."""

    def unsigned(**_):
        raise P2pfleetError("no key.")

    def having(*done):
        job = Job(tmp_path / "data")
        job.node.results = unsigned
        job.units(*(one if at in done else None for at, one in enumerate(outputs)))
        shutil.copy(files.rows, job.index)
        return job.results()

    monkeypatch.setattr(output_guard, "cache_folder", lambda: tmp_path / "cache")
    model, sound = tiny.whisper(tmp_path / "m"), tiny.wav(tmp_path / "a.wav", tiny.bursts(50))
    (tmp_path / "job").mkdir()
    files = prepare_task(Transcribe(subtitles="srt"), model, [sound], tmp_path / "job")
    units = (tiny.arrays_from_bundle(b, tiny.UNLIMITED) for _, b in tiny.read_bundles(files.inputs))
    outputs = list(map(tiny.LoadedModel(files.model).run, units))
    assert len(outputs) == 2
    return having


def test_a_command_keeps_them_with_their_table(results, tmp_path):
    def save(*done):
        found = results(*done)
        found.save(tmp_path / "t.srt", "srt", partial(scratch_folder, tmp_path / "data"))
        return sorted(one.copy.relative_to(tmp_path).as_posix() for one in found.guard.kept)

    assert save(1) == save(0, 1) == []
    whole = (tmp_path / "t.srt").read_text()
    assert save() == ["t.srt"]
    assert save(0) == [
        "t-recordings.kept-1.csv", "t-subtitles.kept-1/a.srt", "t.kept-1.srt",
        "t.srt.table.kept-1.csv",
    ]  # fmt: skip
    for name in ("t.kept-1.srt", "t-subtitles.kept-1/a.srt"):
        assert (tmp_path / name).read_text() == whole != (tmp_path / "t.srt").read_text()


@pytest.mark.filterwarnings("ignore:.*listen:p2pfleet.JobWarning")
def test_a_call_in_python_keeps_them(results, tmp_path):
    def write(*done):
        segments(list(results(*done).batches()), "srt", tmp_path / "s")
        return sorted(one.name for one in (tmp_path / "s").iterdir())

    assert write(1) == write(0, 1) == ["a.srt"]
    with pytest.warns(JobWarning, match="kept as"):
        assert write(0) == ["a.kept-1.srt", "a.srt"]
