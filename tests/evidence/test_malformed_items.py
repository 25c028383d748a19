"""An item that settled with a malformed output fails alone, in every way of reading a job."""

from __future__ import annotations

import json

import numpy as np
import pytest

from p2pfleet import Job, JobWarning, UnitFailed
from p2pfleet.adapters.store import SqliteStore
from p2pfleet.core.effects import SaveUnits, UnitRow
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import JobId, cid_of, sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.evidence.expected import ExpectedOutputs
from p2pfleet.evidence.report.build import check_page, make_page
from p2pfleet.evidence.screening import screened
from p2pfleet.evidence.verify import examine, verify_results
from p2pfleet.models.cache import caching_in
from p2pfleet.publishing.records.output_names import FORMATS
from tests.evidence.stored_job import bundle, resuming, store_job
from tests.generation.tiny_model import tokenizer, write_model
from tests.support.jobs.results import BATCHED, F32, JUNK, doubled, doubler
from tests.tasks.tiny import text_model


def verdicts(model, items, name=b""):
    """Return which of a job's settled ``items`` fail."""
    settled = [(unit, sha256(item)) for unit, item in enumerate(items)]

    def read_model():
        if model is None:
            raise KeyError
        return model

    finder = ExpectedOutputs(
        read_model, lambda: settled, lambda unit, _: [items[unit]], cid_of(name)
    )
    found = screened(items, finder.get(settled[:1]))
    return [unit for unit, item in enumerate(found) if isinstance(item, str)]


@pytest.mark.parametrize("place", [0, 1])
@pytest.mark.parametrize("kind", JUNK)
def test_the_model_tells_which_of_two_items_is_malformed(kind, place):
    items = [doubled(1)]
    items.insert(place, JUNK[kind])
    assert verdicts(doubler(), items) == [place]


@pytest.mark.parametrize("kind", ["no bundle", "name", "dtype"])
def test_without_the_model_the_other_items_tell(kind):
    assert verdicts(None, [JUNK[kind], doubled(1), doubled(2)]) == [0]


def test_a_later_local_command_knows_the_outputs_without_reading_the_model(tmp_path):
    items = [JUNK["dtype"], doubled(1)]
    for model, name, failed in ((doubler(), b"a", [0]), (None, b"a", [0]), (None, b"b", [])):
        with caching_in(tmp_path):
            assert verdicts(model, items, name) == failed


def test_an_empty_tensor_cannot_claim_endless_rows():
    endless = bundle(y=np.zeros((2**39, 0), F32))
    assert verdicts(None, [endless, doubled(1, (3, 0)), doubled(2)]) == [0]


@pytest.mark.parametrize(
    ("inputs", "outputs", "shapes"),
    [
        ((1, 4), (1, 5), [(1, 4)] * 3),
        (("rows", 4), (2, 4), [(2, 4), (2, 4), (1, 4)]),
        (("rows", 4), ("rows", 4), [(2, 4), (2, 4), (4,)]),
    ],
    ids=["declared wrongly", "declared for the export's example", "squeezed"],
)
def test_shapes_that_a_model_can_give_do_not_fail(inputs, outputs, shapes):
    assert verdicts(doubler(inputs, outputs), [doubled(1, shape) for shape in shapes]) == []


@pytest.mark.filterwarnings("ignore:This data folder has no record")
@pytest.mark.parametrize(
    ("options", "private", "junk"),
    [
        (BATCHED, False, {0: "no bundle", 3: "name", 4: "width", 5: "dtype"}),
        (BATCHED, True, {0: "rows"}),
        (PLAIN, False, {0: "name", 3: "no bundle", 4: "rank"}),
        (PLAIN, True, {0: "no bundle"}),
    ],
    ids=["batched", "batched-private", "plain", "plain-private"],
)
def test_a_stored_job_gives_its_other_results(tmp_path, monkeypatch, options, private, junk):
    count, model, data = options.items or 6, doubler(), tmp_path / "data"
    items = [JUNK[junk[n]] if n in junk else doubled(n) for n in range(count)]
    good = [n for n in range(count) if n not in junk]
    inputs = [np.full((1, 4), n, F32) for n in range(count)]
    with resuming(data, store_job(data, items, model, options, private), monkeypatch) as client:
        job = client.publish(Job(model, inputs))
        results = sorted(job.results(), key=lambda one: one.index)
        assert [one.index for one in results if "malformed output" in one.reason] == list(junk)
        assert [one.outputs["y"][0, 0] / 2 for one in results if one.state == "settled"] == good
        assert job.progress().failed == (len(junk) if options.batch else 0)

        for form in FORMATS:
            job.save(tmp_path / f"all.{form}")
        with np.load(tmp_path / "all.npz") as arrays:
            assert arrays["y"].tolist() == [[2 * n] * 4 for n in good]
        rows = job.table().to_pylist()
        assert [row["unit"] for row in rows if "malformed" in (row["error"] or "")] == list(junk)
        assert (job.progress().settled, job.progress().failed) == (len(good), len(junk))

        folder = job.save(job.save(tmp_path / "results"))
        found = verify_results(folder)
        assert (found.problems, found.outputs, found.failed) == ((), len(good), len(junk))
        assert (folder / "malformed" / "000000.bin").read_bytes() == items[0]
        (tmp_path / "page.html").write_text(make_page(folder, outputs=True))
        assert check_page(tmp_path / "page.html", folder).text

        node = client._background.resource()._link.node.job_service
        call, name = client._background.call, JobId(bytes.fromhex(job.id))
        assert call(node.outcomes.unanswered, name) == list(junk), "what a retry publishes"
        call(node.results, name, str(tmp_path / "evidence"), False)
        found = examine(tmp_path / "evidence", None).verification
        assert (found.problems, found.failed) == ((), len(junk))

        futures = list(client.map(model, inputs))
        assert [n for n, one in enumerate(futures) if one.exception()] == list(junk)
        assert isinstance(futures[0].exception(), UnitFailed)
        assert [futures[n].result()["y"][0, 0] / 2 for n in good] == good
    if options.batch:
        (folder / "malformed" / "000000.bin").write_bytes(b"other")
        assert "not the output that was certified" in verify_results(folder).problems[0]


def saved_rows(client, path):
    job = client.publish(Job(doubler(), [np.zeros((1, 4), F32)]))
    with pytest.warns(JobWarning, match="count as failed"):
        return [json.loads(line) for line in job.save(path).read_text().splitlines()]


@pytest.mark.parametrize("task", ["embed", "classify"])
def test_a_task_loses_only_the_rows_of_misshapen_units(tmp_path, monkeypatch, task):
    name, data = "embedding" if task == "embed" else "scores", tmp_path / "data"
    model = text_model(tmp_path / "model", pooled="logits" if task == "classify" else "")
    shapes = [(1, 3), (1, 4), (0, 4), (1, 1, 4), (1, 4), (2, 4)]
    items = [bundle(**{name: np.resize(F32([0, 1, 0, 0]), shape)}) for shape in shapes]
    with resuming(data, store_job(data, items), monkeypatch) as client:
        with pytest.warns(JobWarning, match="4 of 6 rows have no result.*malformed"):
            found = getattr(client, task)(model, ["red", "green", "blue", "cat", "dog", "é"])
        rows = saved_rows(client, tmp_path / "all.jsonl")
    answered = [False, True, False, False, True, False]
    assert [row["error"] is None for row in rows] == answered
    if task == "embed":
        assert [row == [0, 1, 0, 0] for row in found.tolist()] == answered
        assert [row["embedding"] == [0, 1, 0, 0] for row in rows] == answered
    else:
        assert [one.label == "b" for one in found] == answered
        assert [row["label"] == "b" for row in rows] == answered


def test_answers_that_cannot_be_decoded_fail_alone(tmp_path, monkeypatch):
    data, hello = tmp_path / "data", tokenizer().encode("Hello").ids
    items = [
        bundle(tokens=np.array(tokens, np.int32), sketch=np.zeros((len(tokens), 4), F32))
        for tokens in ([70_000], hello, [*hello, -1], [], [hello], hello)
    ]
    job, bounds = store_job(data, items, options=RunOptions(decoding=Decoding(8))), []
    with resuming(data, job, monkeypatch) as client:
        with pytest.warns(JobWarning, match="4 of 6 rows have no result.*no token 70000"):
            found = client.generate(
                write_model(tmp_path / "model"),
                list("abcdef"),
                max_tokens=8,
                on_bound=bounds.append,
            )
        rows = saved_rows(client, tmp_path / "all.jsonl")
        folder = client.publish(Job(doubler(), [np.zeros((1, 4), F32)])).save(tmp_path / "results")
    assert bounds[0].units == verify_results(folder).settled
    for sentence in (bounds[0].sentence, verify_results(folder).basis["sentence"]):
        assert "gap of 0.004 logits" in sentence
    answers = [None, "Hello", None, None, None, "Hello"]
    assert [one.text for one in found] == [row["answer"] for row in rows] == answers
    assert ["malformed" in (row["error"] or "") for row in rows] == [not one for one in answers]


def test_a_retry_takes_the_units_that_were_certified_but_never_settled(tmp_path, monkeypatch):
    data = tmp_path / "data"
    name = JobId(bytes.fromhex(store_job(data, [*map(doubled, range(6))], doubler())))
    store = SqliteStore.open(data / "node.sqlite")
    unit, _, certificate = store.units(name)[2]
    store.apply([SaveUnits(name, (UnitRow(unit, "certified", certificate),))])
    store.close()
    with resuming(data, name.hex(), monkeypatch) as client:
        node = client._background.resource()._link.node.job_service
        assert client._background.call(node.outcomes.unanswered, name) == [2]
