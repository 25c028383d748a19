"""A job reads one state of its input, whatever the user saves meanwhile."""

from __future__ import annotations

import errno
import hashlib
from contextlib import closing
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import soundfile
from PIL import Image

from p2pfleet.convert import Converter
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.publishing.command.task_request import TaskSource, start_task
from p2pfleet.publishing.records.input_files import watched
from p2pfleet.tables.inputs import Split, file_state, units_from_files
from p2pfleet.tables.inputs.file_state import InputChanged, Snapshot
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.medium import PICTURES
from p2pfleet.tasks.pictures.reader import load
from p2pfleet.tasks.sound.reader import read_sound
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.task_input import TaskInput
from tests.support.jobs.task_inputs import aged, items
from tests.support.requests import flat_request
from tests.tasks.tiny import text_model

TEXTS = ["a " + hashlib.shake_128(b"%d" % at).hexdigest(1000) for at in range(2000)]
WRITERS = {
    "csv": lambda frame, path: frame.to_csv(path, index=False),
    "csv.gz": lambda frame, path: frame.to_csv(path, index=False),
    "txt": lambda frame, path: path.write_text("\n".join(frame.text)),
    "jsonl": lambda frame, path: frame.to_json(path, orient="records", lines=True),
    "json": lambda frame, path: frame.to_json(path, orient="records"),
    "parquet": lambda frame, path: frame.to_parquet(path, row_group_size=100),
    "feather": lambda frame, path: frame.to_feather(path, chunksize=100),
    "xlsx": lambda frame, path: frame.to_excel(path, index=False),
}


def written(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return aged(path)


@pytest.mark.parametrize("room", [True, False])
@pytest.mark.parametrize("form", WRITERS)
def test_a_table_that_is_saved_midway_is_never_mixed(tmp_path, monkeypatch, form, room):
    monkeypatch.setattr(file_state, "FREE_SHARE", float(room))
    path = tmp_path / f"in.{form}"
    WRITERS[form](pd.DataFrame({"text": TEXTS}), path)
    rows = TaskInput(aged(path))
    with rows.state.copying(tmp_path, True):
        chunks = rows.read({"column": None}, [])
        first = next(chunks).items
        assert rows.state.changes() == []
        WRITERS[form](pd.DataFrame({"text": TEXTS[:5:-1]}), path)
        if room:
            assert rows.size.items == len(TEXTS)
            assert first + items(chunks) == TEXTS
        else:
            with pytest.raises(InputChanged, match=path.name):
                items(chunks)
    assert path.name in rows.state.changes()[0]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("holds_open", {file_state.HOLDS_OPEN, False})
@pytest.mark.parametrize("large", [True, False])
@pytest.mark.parametrize("event", ["none", "saved", "disk full"])
def test_an_event_during_the_copy(tmp_path, monkeypatch, event, large, holds_open):
    path, write_all = written(tmp_path / "in.txt", "old"), file_state.write_all

    def write(*arguments):
        if event == "disk full":
            raise OSError(errno.ENOSPC, "full")
        if event == "saved":
            written(path, "newer")
        write_all(*arguments)

    monkeypatch.setattr(file_state, "write_all", write)
    monkeypatch.setattr(file_state, "HOLDS_OPEN", holds_open)
    monkeypatch.setattr(file_state, "QUICK_COPY_BYTES", 0 if large else 99)
    with closing(Snapshot(path, tmp_path)) as snapshot, snapshot.file.open() as stream:
        if large:
            snapshot._thread.join()
        if event == "none":
            path.write_text("later")
        if event == "saved" and large:
            with pytest.raises(InputChanged):
                stream.read()
        else:
            assert stream.read() == (b"newer" if event == "saved" else b"old")


def test_a_table_that_is_still_being_written_is_refused(tmp_path, monkeypatch):
    (path := tmp_path / "in.txt").write_text("a")
    monkeypatch.setattr(file_state, "QUIET_S", 3600)
    monkeypatch.setattr("time.sleep", lambda _: path.write_text(path.read_text() + "a"))
    with pytest.raises(InputChanged, match=r"in\.txt"):
        Snapshot(path, tmp_path)


def test_folders_are_listed_once(tmp_path):
    paths = [written(tmp_path / name / f"{at}.png", "x") for name in "ab" for at in range(20)]
    rows = TaskInput([tmp_path / "a", tmp_path / "b"], medium=PICTURES)
    chunks = rows.read({"column": None}, [])
    first = next(chunks).items
    assert rows.state.changes() == []
    paths[0].rename(tmp_path / "b" / "moved.png")
    paths[1].write_text("y")
    assert items(rows.reread()) == first + items(chunks) == paths
    assert "0.png and 2 more" in rows.state.changes()[0]


def test_the_callers_containers_are_copied():
    chats, frame, array = [[{"content": "a"}]], pd.DataFrame({"x": [1]}), np.array(["a"])
    kept = [TaskSource("model", one, None, False).items for one in (chats, frame, array)]
    chats[0][0]["content"], frame.loc[0, "x"], array[0] = "b", 2, "b"
    chats.clear()
    assert (kept[0], kept[1].x[0], kept[2][0]) == ([[{"content": "a"}]], 1, "a")


def test_a_picture_has_the_pixels_of_one_state(tmp_path):
    def save(shade):
        Image.new("L", (200, 200), shade).save(path)

    path = tmp_path / "a.bmp"
    save(1)
    picture = load(path)
    save(2)
    assert np.all(np.asarray(picture) == 1)
    with pytest.raises(BadItem, match="modified"):
        load(aged(path), admit=lambda *_: save(3))


def test_a_recording_ends_where_it_was_rewritten(tmp_path):
    soundfile.write(path := tmp_path / "a.wav", np.zeros(200_000), 16_000)
    blocks = read_sound(aged(path), 16_000)
    next(blocks)
    path.write_bytes(path.read_bytes()[:44] + b"\1" * 400_000)
    with pytest.raises(BadItem, match="modified"):
        next(blocks)


@pytest.mark.parametrize(("name", "text"), [("a", "x\n2\n1"), ("b", "x\n2\n1"), ("b", "")])
def test_submit_stops_at_a_table_that_was_saved(tmp_path: Path, name, text):
    paths = [written(tmp_path / f"{one}.csv", "x\n1\n2") for one in "ab"]
    specs = (TensorSpec("x", "float32", (None,)),)
    changes = watched([tmp_path])
    units = units_from_files(paths, ModelSignature(specs, specs), Split(0))
    next(units)
    assert changes() == []
    (tmp_path / f"{name}.csv").write_text(text)
    with pytest.raises(InputChanged, match=f"{name}.csv"):
        list(units)
    assert f"{name}.csv" in changes()[0]


def test_a_started_task_keeps_its_table(tmp_path):
    path = written(tmp_path / "in.txt", "red\nred")

    class Saving(Embed):
        def prepare(self, job):
            next(job.read({"column": None}))
            path.write_text("red")
            super().prepare(job)

    source = TaskSource(text_model(tmp_path / "model"), path, None, False)
    converter = Converter(lambda _: False, print, False)
    parts = start_task(Saving(), source, flat_request(), tmp_path, tmp_path, converter, print)
    with closing(parts):
        assert parts.first.count == 2
    assert "in.txt" in source.state.changes()[0]
