"""A command can be repeated with its output among its inputs, and is that output's only writer."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from p2pfleet import P2pfleetError
from p2pfleet.publishing.command.destination import task_destination
from p2pfleet.publishing.records.input_files import input_files, input_paths
from p2pfleet.publishing.records.own_outputs import OwnOutputs
from p2pfleet.tables.outputs import output_guard
from p2pfleet.tables.outputs.output_guard import claimed
from p2pfleet.tasks.medium import PICTURES, TEXTS
from p2pfleet.tasks.task_input import TaskInput

FORMS = pytest.mark.parametrize(
    "source", [lambda: "data", lambda: "data/**", lambda: sorted(Path("data").iterdir())],
    ids=["folder", "pattern", "expanded"],
)  # fmt: skip


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.setattr(output_guard, "cache_folder", lambda: tmp_path / "cache")
    monkeypatch.chdir(tmp_path)


def put(*names, evidence=False):
    for name in names:
        (path := Path("data", name)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"text\n{name}\n")
        if evidence:
            Path(f"{path}.evidence").write_text("signed")


def run(source, output, medium=TEXTS):
    """Act like a task that writes ``output``. Return the files that it read, and its warnings."""
    rows, warnings = TaskInput(source, medium=medium), []
    rows.state.output = task_destination(Path("data", output), source, {}).path
    with claimed(rows.state.output, input_paths(source)):
        chunks = list(rows.read({"column": None}, [], warnings=warnings))
        if "." in output:
            put(output, evidence=True)
        else:
            put(f"{output}.table.csv", evidence=True)
            put(f"{output}/certificates.jsonl", f"{output}/outputs/0.npz")
            Path("data", output, "report.json").write_text('{"job": {"name": "n"}}')
    assert rows.state.changes() == []
    return [Path(one).name for chunk in chunks for one in chunk.items], " ".join(warnings)


@FORMS
@pytest.mark.parametrize("output", ["out.csv", "out.parquet", "out"])
@pytest.mark.parametrize(("form", "medium"), [("csv", TEXTS), ("png", PICTURES)])
def test_no_result_becomes_an_input(source, output, form, medium):
    put(first := f"a.{form}")
    assert run(source(), output, medium) == run(source(), output, medium) == ([first], "")
    put("out-so-far.csv", "out-so-far-2.csv", "out-recordings.csv", evidence=True)
    kept = output.replace(".", ".kept-1.") if "." in output else "out.kept-1/certificates.jsonl"
    put(kept, "out-subtitles/a.srt", added := f"z.{form}")
    assert run(source(), output, medium) == ([first, added], "")
    shutil.rmtree("cache")
    assert run(source(), output, medium) == ([first, added], "")


@FORMS
def test_results_of_the_same_input_under_another_name_are_skipped(source):
    put("a.csv")
    assert run(source(), "labels.csv") == run(source(), "labels-2.csv") == (["a.csv"], "")


@FORMS
def test_an_input_is_not_overwritten(source):
    put("a.csv", "b.csv")
    with pytest.raises(P2pfleetError, match="overwrite an input"):
        run(source(), "b.csv")


@FORMS
def test_the_results_of_other_inputs_can_be_an_input(source):
    Path("raw.csv").write_text("text\nred cat\n")
    for name in "a.csv", "b.csv":
        run("raw.csv", name)
    assert run(source(), "all.csv") == run(source(), "all.csv") == (["a.csv", "b.csv"], "")
    for given in source(), "data/b.csv":
        with pytest.raises(P2pfleetError, match="overwrite an input"):
            run(given, "b.csv")


@FORMS
def test_unknown_results_among_tables_give_a_warning(source):
    put("a.csv")
    put("theirs.csv", evidence=True)
    read, warning = run(source(), "out.csv")
    assert read == (["a.csv"] if isinstance(source(), str) else ["a.csv", "theirs.csv"])
    assert "theirs.csv" in warning


def test_submit_does_not_prefer_its_parquet_output_to_the_folder_s_csv():
    put("a.csv")
    put("out.parquet", evidence=True)
    own = OwnOutputs([Path("data")], Path("data/out.parquet"))
    assert input_files(own.given(), own.without) == [Path("data/a.csv")]
    assert "out.parquet" in own.notes[0]


def test_an_output_has_one_writer_at_a_time():
    Path("link").symlink_to(".")
    with claimed(Path("out.csv")), claimed(Path("other.csv")):
        for name in "out.csv", "link/out.csv":
            with pytest.raises(P2pfleetError, match="is writing"), claimed(Path(name)):
                pass
    with claimed(Path("out.csv")):
        pass
