"""Every way out of every task gives the same values, errors, counts and bound.

Each case is one job of two volunteers, with a row that is unreadable and one whose output is NaN.
"""

from __future__ import annotations

import csv
import html
import json
import shutil
from collections.abc import Callable
from contextlib import closing
from contextvars import Context
from functools import cache
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import onnx
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from p2pfleet import Client, JobWarning
from p2pfleet.api import task_rows
from p2pfleet.cli.main import cli
from p2pfleet.tasks.medium import TEXTS
from p2pfleet.tasks.text.encoder import TextEncoder
from p2pfleet.tasks.transcribe import Transcribe
from p2pfleet.tasks.transcribe.features import FeatureEncoder
from p2pfleet.ui.downloads import Downloads
from tests.e2e.local import publisher, running_testnet
from tests.generation import tiny_model as decoder
from tests.sound import tiny as sound
from tests.support.e2e.jobs import poison
from tests.support.tiers import long_except
from tests.tasks import tiny

pytestmark = pytest.mark.e2e

ROWS, PART, UNREADABLE, NAN = 16, 8, 2, 13
WORDS = ["red", "green", "blue", "cat"]
SENTENCES = [" ".join([WORDS[row % 4], *[WORDS[row // 4]] * (1 + row % 3)]) for row in range(ROWS)]


class Case(NamedTuple):
    """A task's ``items`` and ``options``, and what its ``columns`` must hold.

    ``reference`` gives an item's rows, and ``python`` the row of a value that the client returned.
    A row has the values of ``columns``, and then its error.
    """

    items: list[str]
    options: dict[str, Any]
    columns: tuple[str, ...]
    reference: Callable[[str], list[tuple[Any, ...]]]
    python: Callable[[Any], tuple[Any, ...]]


def spoiled(items, unreadable="", nan="dog"):
    return [{UNREADABLE: unreadable, NAN: nan}.get(row, one) for row, one in enumerate(items)]


def of_array(value):
    return (None if np.isnan(value).all() else value.tolist(),)  # an array has no errors


def embed(model):
    def reference(text):
        return [(tiny.unit(tiny.tokens_of(text).mean(0)).tolist(), None)]

    poison(tiny.text_model(model), tiny.WORDS.index("dog"))
    return Case(spoiled(SENTENCES), {"column": "item"}, ("embedding",), reference, of_array)


def classify(model):
    def reference(text):
        scores = tiny.softmax(tiny.tokens_of(text).sum(0) / 8)
        return [("abcd"[scores.argmax()], float(scores.max()), None)]

    poison(tiny.pair_model(model, list("abcd")), tiny.WORDS.index("dog"))
    return of_objects(spoiled(SENTENCES), reference, label="label", score="score")


def rerank(model):
    def reference(text):
        return [(float(tiny.sigmoid(tiny.pair_logits("cat", text)[0])), None)]

    poison(tiny.pair_model(model, ["LABEL_0"]), tiny.WORDS.index("dog"))
    return Case(
        spoiled(SENTENCES), {"query": "query", "passage": "item"}, ("score",), reference, of_array
    )


def generate(model):
    def reference(text):
        return [(decoder.tokenizer().decode(decoder.expected(model, text, 4)), None)]

    poison(decoder.write_model(model), decoder.tokenizer().token_to_id("~"))
    case = of_objects(spoiled(SENTENCES, nan="green ~ cat"), reference, answer="text")
    return case._replace(options=case.options | {"max_tokens": 4})


def transcribe(model):
    """The reference is each recording alone, computed in this process."""

    def reference(file):
        rows = sound.computed(Transcribe(), model, file)
        return [(row["text"], row["flagged_text"], row["error"]) for row in rows]

    whisper = onnx.load(sound.whisper(model) / "model.onnx", load_external_data=False)
    (last,) = (one for one in whisper.graph.node if "scores" in one.output)
    last.output[0] = "clean"
    # The root is NaN for a window with less than a second of speech.
    extra = """extra () => () {
        at = Constant<value_ints=[6]>()  least = Constant<value_float=50.0>()
        frames = Gather<axis=1>(windows, at)  real = Cast<to=1>(frames)  more = Sub(real, least)
        root = Sqrt(more)  zero = Sub(root, root)  scores = Add(clean, zero)
    }"""
    whisper.graph.node.extend(onnx.parser.parse_graph(extra).node)
    onnx.save(whisper, model / "model.onnx")
    short, *clips = (
        str(sound.wav(model.parent / f"{at}.wav", sound.bursts(0.5 + 2 * min(at, 1 + at % 3), at)))
        for at in range(ROWS)
    )
    items = spoiled(
        [clips[row % len(clips)] for row in range(ROWS)], str(model / "whisper.json"), short
    )
    return of_objects(items, reference, text="text", flagged_text="flagged_text")


def of_objects(items, reference, **fields):
    def python(one):
        return tuple(getattr(one, name) for name in (*fields.values(), "error"))

    return Case(items, {"column": "item"}, tuple(fields), cache(reference), python)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ways")
    with running_testnet(folder / "net", 2) as net, publisher(folder / "data", net.network) as node:
        yield node


TASKS = {one.__name__: one for one in (embed, classify, rerank, generate, transcribe)}
WAYS = "whole", "parts", "retried", "reused"
IN_CI = (
    ("embed", "retried"), ("classify", "reused"), ("rerank", "whole"), ("generate", "parts"),
    ("transcribe", "whole"),
)  # fmt: skip
"""Each task and each way in, at least once."""


@pytest.fixture
def task(request, tmp_path_factory):
    model = tmp_path_factory.mktemp("task") / "model"
    return request.param, model, TASKS[request.param](model)


@pytest.fixture
def way_in(request, home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(home.data_dir))
    chunk = TEXTS.chunk
    if request.param == "parts":
        object.__setattr__(TEXTS, "chunk", PART)
        for encoder in (TextEncoder, FeatureEncoder):
            monkeypatch.setattr(encoder, "window", PART)
        monkeypatch.setattr("p2pfleet.tasks.builder.part_is_full", lambda *sizes: sizes[3] > 0)
    yield request.param
    object.__setattr__(TEXTS, "chunk", chunk)


def command(*arguments, code=0):
    # Inside a client's call, options would get the names that they have in Python.
    done = Context().run(CliRunner().invoke, cli, list(map(str, arguments)), catch_exceptions=False)
    assert done.exit_code == code, done.output
    return json.loads(done.stdout) if "--json" in arguments else done.output


def reader(node):
    return SimpleNamespace(call=node.client.call, folder=node.data_dir)


def read(file, case):
    """Return each row's id, values and error."""
    if str(file).endswith(".parquet"):
        rows = pq.read_table(file).to_pylist()
    else:
        with Path(file).open(encoding="utf-8-sig", newline="") as lines:
            rows = [
                {name: from_csv(name, cell) for name, cell in row.items()}
                for row in csv.DictReader(lines)
            ]
    return [tuple(row[name] for name in ("id", *case.columns, "error")) for row in rows]


def from_csv(name, cell):
    if cell and name in ("id", "score"):
        return float(np.float32(cell))
    return (cell[1:] if cell[:2] in ("'=", "'+", "'-", "'@", "'\t", "'\r") else cell) or None


@pytest.mark.parametrize(
    ("task", "way_in"), long_except(product(TASKS, WAYS), *IN_CI), indirect=True
)
def test_every_way_out_agrees(task, way_in, home, monkeypatch):
    kind, model, case = task
    table = pa.table({"id": range(ROWS), "query": ["cat"] * ROWS, "item": case.items})
    pq.write_table(table, "in.parquet")
    options = case.options | {"own_cores": 0, "quorum": 2, "audit": 0.5}
    code = int(kind == "generate")  # there, NaN fails the prompt's unit
    options["resume"] = way_in == "reused"  # the other ways have left their results
    flags = [
        f"--{name.replace('_', '-')}={one}" for name, one in options.items() if name != "resume"
    ]
    if way_in == "reused":
        for old in home.client.call("jobs"):
            home.client.call("remove", jobs=[old["id"]], unfetched=True)
        pq.write_table(table.take([6, 4, 3]), "some.parquet")
        command(kind, model, "some.parquet", *flags)
    before, said, bounds = {job["id"] for job in home.client.call("jobs")}, [], []

    @cache
    def job():
        (new,) = {job["id"] for job in home.client.call("jobs")} - before
        return new

    def retry_and_read(results, read=task_rows._read):
        said.append(command("job", "retry", job(), "--output", "first.parquet", code=code))
        return read(results)

    async def resume(*_):
        return {"job": job(), "resumed": True, "warnings": [], "notes": [], "terms": {}}

    # Audits are random, so Python must read the same job as the commands.
    if way_in == "whole":
        flags.append("--anew")
        said.append(
            command(kind, model, "in.parquet", *flags, "--output", "first.parquet", code=code)
        )
        monkeypatch.setattr("p2pfleet.publishing.command.preparation.Preparation.submit", resume)
    elif way_in == "retried":
        options |= {"batch": 1, "budget": 6, "quorum": 2}
        monkeypatch.setattr(task_rows, "_read", retry_and_read)
    with Client() as client, pytest.warns(JobWarning) as warned:
        values = getattr(client, kind)(model, "in.parquet", on_bound=bounds.append, **options)
    said.append(command("job", "results", job(), "--output", "new/file.parquet", code=code))
    said.append(command("job", "results", job(), "--output", "folder", code=code))
    saved = command("job", "results", job(), "--output", "folder", "--json", code=code)
    command("job", "report", job(), "--html", "pages/id.html")
    command("job", "report", "--results", "folder", "--html", "pages/folder.html")

    rows = read("new/file.parquet", case)
    check_reference(rows, case)
    assert read(saved["table"], case) == rows
    with closing(Downloads()) as downloads:
        archive, kept = downloads.take(downloads.prepare(reader(home), job(), "zip"))
        with kept:
            shutil.unpack_archive(archive, "zip")
    assert read(min(Path("zip").glob("*.table.*")), case) == rows
    assert way_in in ("parts", "reused") or read("first.parquet", case) == rows
    for value, row in zip(map(case.python, values), rows, strict=True):
        assert value == row[1 : 1 + len(value)]

    failed, (bound,) = len({row[0] for row in rows if row[-1]}), bounds
    assert saved["rows"] == {"total": ROWS, "failed": failed}
    *_, last = (
        text
        for one in warned
        if not (text := str(one.message)).startswith(("listen to", "check '"))
    )
    assert f"{failed} of {ROWS} rows have no result" in in_rows(last)
    pages = ["pages/id.html", "pages/folder.html"]
    for text in map(
        in_rows, [*said, *(html.unescape(Path(one).read_text("utf-8")) for one in pages)]
    ):
        assert f"{ROWS - failed} of {ROWS} rows done, {failed} without a result" in text
        assert bound.sentence.partition(";")[0] in text
    for name in ("new/file.parquet", "folder", saved["table"], *pages):
        checked = command("verify", name, "--json")
        assert checked["basis"]["sentence"] == bound.sentence
        assert checked["basis"]["wrong_share_max"] == bound.wrong_share_max
        assert checked["parts"] == 1 + (way_in in ("parts", "reused"))
        assert checked["voters"]
        assert checked["one_signature"] == saved["job"]["one_signature"]
    assert (bound.rows, bound.own) == (ROWS - 1 - code, 0)
    jobs = [saved["job"], *saved["retries"]]
    assert [one["settled"] > 0 for one in jobs] == [True] * (1 + (way_in == "retried"))


def in_rows(text):
    return text.replace("window", "row").replace("prompt", "row")


def check_reference(rows, case):
    unreadable, nan = (row for row in rows if row[0] in (UNREADABLE, NAN))
    assert set(unreadable[1:-1] + nan[1:-1]) == {None}
    assert ("finite" in unreadable[-1], "finite" in nan[-1]) == (False, True)
    bad = {UNREADABLE: [unreadable[1:]], NAN: [nan[1:]]}
    assert rows == [
        (number, *(pytest.approx(cell, abs=1e-5) for cell in row))
        for number, item in enumerate(case.items)
        for row in bad.get(number) or case.reference(item)
    ]
