"""An output that has a result for some row is never replaced by one that lacks it."""

from __future__ import annotations

import itertools
import json
import shutil
import warnings
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest
import trio

from p2pfleet.api.errors import UnitFailed
from p2pfleet.api.files import Files
from p2pfleet.api.job import JobWarning, TrioJob
from p2pfleet.evidence.folder_swap import items_with_outputs
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.publishing.records.output_names import FORMATS, evidence_path
from p2pfleet.tables.inputs.evidence import stated_of
from p2pfleet.tables.outputs import output_guard
from p2pfleet.tables.outputs.output_guard import OutputGuard, record_path
from tests.cli.fake_node import SUBMITTED
from tests.support.jobs.results import JOB, RETRY, Job

KEPT = ["unfinished"]


class Owner:
    """Saves jobs to one place, each from a new data folder and with other vectors.

    In ``rows``, a small letter is a row with a result, and a capital is that row without one.
    """

    def __init__(self, root: Path) -> None:
        self.root, self.cache, self._numbers = root, root / "cache", itertools.count()
        self.path, self.notes = root / "out.csv", list[str]()

    def job(self, rows, *, unreadable="", nan="", task=True, index=True, extra=None, **view):
        (data := self.root / f"data{(number := next(self._numbers))}").mkdir()
        job, sent = Job(data), [row for row in rows if row not in unreadable]
        job.notes = self.notes = []
        job.node.view |= view
        vectors = [np.float32([[np.nan if row in nan else number, 1]]) for row in sent]
        units = [
            {"embedding": y} if r.islower() else None for r, y in zip(sent, vectors, strict=True)
        ]
        job.units(*units, names=[row.lower() for row in sent] if index or not task else [])
        numbers = itertools.count()
        places = ["empty" if row in unreadable else (next(numbers), 0) for row in rows]
        if index:
            columns = {"text": [*rows.lower()], **(extra or {})}
            job.rows(("in.csv", columns, places), task={"kind": "embed"} if task else None)

        def results(job, *, output, outputs, file=None, **_):
            folder = Path(output)
            (folder / "report.json").write_text(json.dumps({"job": {"id": JOB}, "file": file}))
            (folder / "certificates.jsonl").touch()
            (folder / "outputs").mkdir()
            for at in (at for at, unit in enumerate(units) if unit and outputs):
                (folder / "outputs" / f"{at:06d}.npz").touch()
            return {"job": node.scan(job) | {"settled": sum(map(bool, units))}}

        (node := job.node).results = results
        return job

    def save(self, rows, **about):
        return self.saved(self.job(rows, **about))

    def saved(self, job):
        self.results = job.results()
        self.results.save(
            self.path, self.path.suffix[1:] or None, partial(scratch_folder, job.root)
        )
        return [one.reason for one in self.results.guard.kept]


@pytest.fixture
def owner(tmp_path, monkeypatch):
    def evidence_files(folder):
        return [("report.json", (folder / "report.json").read_bytes())]

    monkeypatch.setattr("p2pfleet.evidence.file_evidence.evidence_files", evidence_files)
    monkeypatch.setattr(output_guard, "cache_folder", lambda: tmp_path / "cache")
    return Owner(tmp_path)


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(("task", "index"), [(True, True), (False, True), (False, False)])
def test_more_results_do_not_replace_those_of_other_rows(owner, form, task, index):
    owner.path = owner.path.with_suffix(f".{form}")
    save = partial(owner.save, task=task, index=index)
    assert save("aBCDE") == save("abCDE") == []
    old = owner.path.read_bytes()
    assert (save("Abcde"), owner.results.missing) == (KEPT, 1)
    copy = owner.root / f"out.kept-1.{form}"
    assert (copy.read_bytes(), stated_of(copy).units) == (old, 2)
    assert sum(str(copy) in note for note in owner.notes) == 1
    assert (save("abcde"), owner.results.missing) == ([], 0)


@pytest.mark.parametrize(
    ("old", "new", "about", "kept"),
    [
        ("abcd", "cb", {}, []),
        ("abCd", "Cd", {}, []),
        ("abc", "XYabc", {}, []),
        ("aBc", "cBa", {}, []),
        ("abc", "xbc", {"unreadable": "x"}, []),
        ("aA", "aA", {}, []),
        ("aA", "Aa", {}, KEPT),
        ("aBc", "Cba", {}, KEPT),
        ("abc", "abc", {"unreadable": "b"}, KEPT),
        ("abc", "abc", {"nan": "b"}, KEPT),
        ("abc", "aBc", {"extra": {"chunk": [0, 0, 0]}}, KEPT),
        ("abc", "abc", {"extra": {"chunk": [0, 0, 0]}}, []),
        ("abc", "ab", {"prepared": False}, KEPT),
        ("abC", "ab", {"prepared": False}, []),
        ("abc", "ab", {"postponed": 1}, KEPT),
        ("abc", "bc", {"name": "embed model (part 2)"}, KEPT),
        ("abc", "abc", {"index": False}, KEPT),
    ],
)
def test_only_a_result_for_a_row_of_the_input_is_worth_a_copy(owner, old, new, about, kept):
    owner.save(old)
    assert owner.save(new, **about) == kept


def test_the_units_of_a_retry_do_not_replace_the_whole_table(owner):
    owner.save("abc")
    job = owner.job("abC")
    job.units({"embedding": np.float32([[1, 1]])}, retry_of=[2])
    job.id = RETRY
    assert owner.saved(job) == KEPT


def test_rows_are_told_apart_by_cells_of_any_type(owner):
    def extra(*numbers):
        kinds = pa.timestamp("ns"), pa.duration("s"), pa.float32(), pa.int8()
        columns = {str(kind): pa.array(numbers, kind) for kind in kinds}
        return columns | {"picture": [b"\xff"] * 2, "list": [[1.0], None], "none": [None] * 2}

    owner.save("aA", extra=extra(1, 2))
    assert owner.save("Aa", extra=extra(2, 1)) == []
    assert owner.save("Aa", extra=extra(1, 2)) == KEPT


def forget_all(owner):
    shutil.rmtree(owner.cache)


def as_in_0_6_0(owner):
    digest = json.loads((record := record_path(owner.path)).read_bytes())["digest"]
    record.write_text(json.dumps({"digest": digest, "limit": None, "unfinished": False}))
    record.with_suffix(".rows").unlink()


def damage(owner):
    record_path(owner.path).with_suffix(".rows").write_bytes(b"damaged")


@pytest.mark.parametrize("lose", [forget_all, as_in_0_6_0, damage])
@pytest.mark.parametrize(
    ("old", "new", "unreadable", "kept"),
    [("abx", "aBx", "x", KEPT), ("abx", "abx", "bx", KEPT), ("abx", "bx", "x", []),
     ("ABx", "aBx", "x", []), ("ABx", "ABCx", "x", [])],
)  # fmt: skip
def test_the_evidence_stands_in_for_a_record(owner, lose, old, new, unreadable, kept):
    owner.save(old, unreadable="x")
    lose(owner)
    assert owner.save(new, unreadable=unreadable) == kept


@pytest.mark.parametrize("name", ["out.csv", "out.npz", "out"])
@pytest.mark.parametrize("task", [True, False])
@pytest.mark.parametrize("lose", [lambda owner: None, forget_all])
def test_a_job_without_results_writes_nothing_over_results(owner, name, task, lose):
    def files():
        found = (one for top in owner.root.glob("out*") for one in (top, *top.rglob("*")))
        return {one: one.is_file() and one.read_bytes() for one in found}

    owner.path = owner.root / name
    owner.save("aB", task=task, index=task)
    lose(owner)
    before = files()
    assert owner.save("AB", task=task, index=task) == KEPT
    assert (owner.results.written, owner.results.guard.kept[0].copy) == (False, owner.path)
    assert files() == before


@pytest.mark.parametrize("task", [True, False])
def test_a_results_folder_is_kept_like_a_table(owner, task):
    owner.path = owner.root / "out"
    save = partial(owner.save, task=task, index=task)
    assert save("ABC") == save("ABC") == save("aBC") == save("abC") == []
    assert (save("Abc"), owner.results.missing) == (KEPT * (1 + task), 1)
    assert (owner.root / "out.kept-1" / "outputs" / "000000.npz").exists()
    assert evidence_path(owner.root / "out.table.kept-1.parquet").exists() == task
    assert save("bc") == []


def test_a_folder_has_the_results_of_its_retries(tmp_path):
    folder = tmp_path
    for job, of, units, done in (("a", "", [], 0), ("b", "a", [2, 3, 4], 0), ("c", "b", [1, 2], 1)):
        (folder / "outputs").mkdir(parents=True)
        (folder / "outputs" / f"{done:06d}.npz").touch()
        report = {"job": {"id": job}, "retry_of": of and {"job": of, "units": units}}
        (folder / "report.json").write_text(json.dumps(report))
        folder /= "retry"
    assert items_with_outputs(tmp_path, 5) == [True, False, True, False, True]


def test_the_rows_of_a_closed_job_say_what_happened(owner):
    job = owner.job("A", state="closed", reason="another copy has them")
    assert job.read("csv")["error"] == ["unit 0 is not finished: another copy has them"]


def test_an_output_that_does_not_fit_its_row_is_missing(owner):
    job = owner.job("abc")
    job.units(*({"embedding": np.ones((1, width), np.float32)} for width in (2, 3, 2)))
    owner.saved(job)
    assert owner.results.missing == 1
    owner.save("abc", unreadable="a", nan="b")
    assert owner.results.missing == 0, "computing them again would not help"


def test_a_temporary_output_leaves_no_record(owner):
    results = owner.job("ab").results()
    results.guard = OutputGuard(temporary=True)
    results.save(owner.path, "csv", partial(scratch_folder, owner.root))
    assert (owner.path.exists(), owner.cache.exists()) == (True, False)


def test_save_in_python_warns_of_missing_rows_and_raises_if_it_writes_nothing(owner, monkeypatch):
    def save(rows, wait=True):
        job = owner.job(rows)
        job.node.job = job.node.ended = lambda job, **_: job_view
        job.node.fetched, job_view = lambda job: fetched.append(rows), job.node.scan(JOB)

        async def call(method, **params):
            await trio.lowlevel.checkpoint()
            return job.node.call(method, **params)

        files = Files(job.root)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", JobWarning)
            try:
                published = TrioJob(SimpleNamespace(call=call), SUBMITTED, 0, files)
                trio.run(partial(published.save, owner.path, wait=wait))
            finally:
                files.close()
        return " ".join(str(one.message) for one in caught)

    fetched = []
    monkeypatch.setattr("p2pfleet.api.job.remember_publisher", lambda _: None)
    assert save("abc") == ""
    assert "left as it is" in save("ABC", wait=False)
    with pytest.raises(UnitFailed, match="left as it is"):
        save("ABC")
    said = save("aBC")
    assert "out.kept-1.csv" in said
    assert "no result for 2 rows" in said
    assert fetched == ["abc", "aBC"]
