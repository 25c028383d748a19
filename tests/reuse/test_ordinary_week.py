"""Whatever has happened, the same command gives the right table and computes only what is missing.

A seed draws changes of the input, the options and the model, and mishaps that end a run early.
Two honest volunteers and a liar compute, and so do ``--local`` and ``Client.local()``.
``WEEK_SEEDS=200`` runs that many seeds.

The expected rows come from numpy or plain onnxruntime. What was computed is read from the store
and from the texts in the row indexes, without any key.
"""

import csv
import json
import os
import random
import sqlite3
import time
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from threading import Timer
from unittest.mock import patch

import onnx
import psutil
import pyarrow.parquet as pq
import pytest
from onnx import numpy_helper

from p2pfleet import Client
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tasks.medium import TEXTS
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.e2e.local import publisher, running_testnet
from tests.generation import tiny_model
from tests.generation.tiny import decoder
from tests.reuse.commands import command, invoke
from tests.support.jobs.reuse import once_computed
from tests.support.tiers import long_except
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]

SEEDS, STEPS, WINDOW = int(os.environ.get("WEEK_SEEDS", "4")), 3, 16
SETTLED = (
    "SELECT jobs.job, unit FROM units JOIN jobs ON number = units.job WHERE units.state = 'settled'"
)
WORDS = tiny.WORDS[5:10]
CONTENT = "{{ message['content'] }}"
LIMITS = 4, 8, 12
ENDS = (*range(3, 250, 17), tiny_model.END)
"""So many that some answers end within the limits."""


class Embed:
    name, column = "embed", "embedding"
    options = ((), ("--no-normalize",), ("--prefix", "é "))
    keywords = {}, {"normalize": False}, {"prefix": "é "}

    def equal_options(self, text, option):
        return {option}

    def write_model(self, version):
        model = onnx.load(tiny.text_model(Path("model")) / "model.onnx")
        model.graph.initializer[0].CopyFrom(numpy_helper.from_array(tiny.TABLE + version, "table"))
        onnx.save(model, "model/model.onnx")

    def expected(self, text, version, option):
        mean = tiny.tokens_of(f"é {text}" if option == 2 else text).mean(0) + version
        return pytest.approx((mean if option == 1 else tiny.unit(mean)).tolist(), abs=1e-4)


class Generate:
    name, column = "generate", "answer"
    options = tuple(("--max-tokens", count) for count in LIMITS)
    keywords = tuple({"max_tokens": count} for count in LIMITS)

    def tokens(self, text, option):
        return tiny_model.expected(Path("model"), f"01 {text}", LIMITS[option], ENDS)

    def equal_options(self, text, option):
        """Return the options that give the same answer as ``option``."""
        return {one for one in range(3) if self.tokens(text, one) == self.tokens(text, option)}

    def write_model(self, version):
        dated = tiny_model.TEMPLATE.replace(CONTENT, "{{ strftime_now('%m') }} " + CONTENT)
        tiny_model.write_model(Path("model"), dated, ENDS)
        Path("model/model.onnx").write_bytes(decoder(vocabulary=tiny_model.END + 1, seed=version))

    def expected(self, text, version, option):
        tokens = [one for one in self.tokens(text, option) if one not in ENDS]
        return tiny_model.tokenizer().decode(tokens)


class Week:
    def __init__(self, seed, node):
        self.random, self.node = random.Random(seed), node
        self.task = Generate() if seed % 2 else Embed()
        self.version = self.option = 0
        self.rows = [self.text() for _ in range(self.random.randint(8, 40))]
        self.jobs = {}  # what each item of each job computes
        self.local = set()  # what was computed outside the project
        self.begun, self.file = set(), "in.csv"
        self.task.write_model(0)
        self.save()

    def text(self):
        return " ".join(self.random.choices(WORDS, k=self.random.randint(2, 6)))

    def save(self):
        with Path(self.file).open("w", newline="") as file:
            csv.writer(file).writerows([("id", "text"), *enumerate(self.rows)])

    def change(self, kind):
        draw, rows = self.random, self.rows
        at = draw.randrange(len(rows))
        match kind:
            case "append":
                rows += [self.text() for _ in range(draw.randint(1, 10))]
            case "correct":
                rows[at] = self.text()
            case "delete":
                del rows[max(6, at) : at + draw.randint(1, 10)]
            case "shuffle":
                draw.shuffle(rows)
            case "repeat":
                rows[at:at] = draw.choices(rows, k=3)
            case "unreadable":
                rows[at] = ""
            case "option":
                self.option = (self.option + draw.randint(1, 2)) % 3
            case "new export":
                self.file = f"new-{self.file}"
                rows.insert(0, self.text())
            case "model":
                self.version = 1 - self.version
                self.task.write_model(self.version)
        self.save()

    def mishap(self, kind):
        def interrupt():
            raise P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)

        def unplug():
            Path("drive").rename("away")
            Path("drive").touch()

        def sleep():
            process.suspend()
            time.sleep(2)
            process.resume()

        def fill_disk():
            process.rlimit(psutil.RLIMIT_FSIZE, (0, -1))  # every write fails
            freed.start()

        process = psutil.Process(self.node.process.pid)
        freed = Timer(1, process.rlimit, (psutil.RLIMIT_FSIZE, (-1, -1)))
        match kind:
            case "sleep":
                self.run("--expires-h", 2 / 3600, midway=sleep)
            case "full disk":
                self.run(midway=fill_disk)
                freed.join()
            case "interrupt":
                self.run(midway=interrupt)
            case "kill":
                self.run(midway=self.node.kill)
                self.node.start()
            case "sort midway":
                before = self.rows[:]
                assert self.run(midway=lambda: self.change("shuffle")).exit_code == 0
                self.check(before)
            case "unwritable":
                self.run(midway=unplug)
                Path("drive").unlink()
                Path("away").rename("drive")
            case "limit":
                self.run("--limit", 6)
            case "failures":
                self.run("--budget", 6, "--batch", 1)
            case "expire":
                self.run("--expires-h", self.random.uniform(0.5, 2) / 3600)
            case "detach":
                self.run("--detach")
            case "local" | "notebook":
                self.run_here(kind)

    def run_here(self, kind):
        """Compute the first half of the rows without the project."""
        task, count = self.task, len(self.rows) // 2
        with self.calendar():
            if kind == "local":
                options = "--limit", count, "--output", "here.parquet", *task.options[self.option]
                command(task.name, "model", self.file, "--column", "text", "--local", *options)
            else:
                with Client.local() as client:
                    method, keywords = getattr(client, task.name), task.keywords[self.option]
                    method("model", self.rows[:count], output="here.parquet", **keywords)
        assert pq.read_table("here.parquet")[task.column].to_pylist() == [
            task.expected(text, self.version, self.option) if text else None
            for text in self.rows[:count]
        ]
        self.local |= {row for text in self.rows[:count] if text for row in self.answered(text)}

    def answered(self, text):
        """Return the rows that a result for ``text`` answers."""
        return {(self.version, one, text) for one in self.task.equal_options(text, self.option)}

    @contextmanager
    def calendar(self):
        """A model's first run is in January, and its others in June."""
        now = datetime(2027, 6 if self.version in self.begun else 1, 15, tzinfo=UTC)
        with patch("p2pfleet.tasks.text.chat_template.datetime", now=lambda: now):
            yield
        self.begun.add(self.version)

    def run(self, *more, midway=None):
        """Run the command, and check that it publishes no row that had a settled result."""
        settled, known = self.settled(), set(self.jobs)
        output = () if "--detach" in more else ("--output", "drive/out.parquet")
        options = "--column", "text", "--own-cores", 0, *self.task.options[self.option]
        with once_computed(self.random.random(), midway), self.calendar():
            done = invoke(self.task.name, "model", self.file, *options, *output, *more)
        print(done.output)
        assert "Internal error" not in done.output
        if self.node.client.alive():
            # The node finishes a part whose client has left, and the next run replaces its row
            # index. Removing nothing waits for that part.
            wait_until("the disk takes writes", self.remove_nothing)
        for index in Path("data/submitted").glob("*.rows.arrow"):
            if index.name[:64] not in self.jobs:
                self.jobs[index.name[:64]] = list(self.computed(index))
        sent = [row for job in self.jobs.keys() - known for _, row in self.jobs[job]]
        sent = [row for row in sent if row[1] == self.option]
        assert not settled.intersection(sent), "settled rows were computed again"
        assert len(sent) == len(set(sent)), "equal rows were computed twice"
        return done

    def remove_nothing(self):
        with suppress(P2pfleetError):
            return self.node.client.call("remove", jobs=[])

    def computed(self, index):
        for rows in read_row_index(index):
            texts = rows.columns["text"].to_pylist()
            for item, text in zip(rows.units.to_pylist(), texts, strict=True):
                if item is not None:
                    yield from ((item, row) for row in self.answered(text))

    def settled(self):
        with closing(sqlite3.connect("file:data/node.sqlite?mode=ro", uri=True)) as store:
            units = set(store.execute(SETTLED))
        found = set(self.local)
        for job, rows in self.jobs.items():
            if layout := JobNote.read(Path("data/submitted"), job).layout:
                name, batch = bytes.fromhex(job), layout.batch or 1
                found |= {row for item, row in rows if (name, item // batch) in units}
        return found

    def check(self, texts):
        rows, task = pq.read_table("drive/out.parquet").to_pylist(), self.task
        assert [(int(row["id"]), row["text"] or "", row[task.column]) for row in rows] == [
            (at, text, task.expected(text, self.version, self.option) if text else None)
            for at, text in enumerate(texts)
        ], "the table is not that of a fresh run"
        needed = {(self.version, self.option, text) for text in texts if text}
        assert needed <= self.settled()
        checked = command("verify", "drive/out.parquet")
        assert checked["voters"] or self.local.issuperset(needed), (
            "one trusted volunteer can decide all rows"
        )
        assert checked["basis"] == command("job", "show", checked["job"])["basis"]


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("week") / "net", 3, liars=1) as network:
        yield network


@pytest.fixture
def node(net, tmp_path, monkeypatch):
    """A new publisher, which does not know the liar. Longer inputs have several parts."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setattr(TextEncoder, "window", WINDOW)
    monkeypatch.setattr("p2pfleet.tasks.builder.part_is_full", lambda _, size, *__: size > 0)
    Path("drive").mkdir()
    chunk = TEXTS.chunk
    object.__setattr__(TEXTS, "chunk", WINDOW)
    with publisher(tmp_path / "data", net.network) as running:
        yield running
    object.__setattr__(TEXTS, "chunk", chunk)


CHANGES = "append", "correct", "delete", "shuffle", "repeat", "unreadable", "option", "model"
CHANGES += "option", "new export"
MISHAPS = (
    "interrupt", "interrupt", "kill", "kill", "sort midway", "unwritable", "limit", "failures",
    "expire", "detach", "sleep", "full disk", "none", "local", "local", "notebook", "notebook",
)  # fmt: skip


def play(seed, node):
    week = Week(seed, node)
    draw = week.random
    for _ in range(STEPS):
        for event in (
            draw.choice(CHANGES),
            draw.choice(MISHAPS),
            *draw.sample(CHANGES, draw.randrange(3)),
        ):
            print("---", event)
            (week.change if event in CHANGES else week.mishap)(event)
        assert week.run().exit_code == 0
        week.check(week.rows)


@pytest.mark.parametrize("seed", long_except(range(SEEDS), 0))
def test_the_same_command_completes_the_table(seed, node):
    play(seed, node)


@pytest.mark.long
def test_a_key_without_the_token_limit_is_noticed(node, monkeypatch):
    from p2pfleet.tasks.generate import units

    def without_limit(text, key_of=units.key_of):
        tokens, (limit, *settings), noise = json.loads(text)
        return key_of(json.dumps([tokens, limit is None, settings, noise]).encode())

    monkeypatch.setattr(units, "key_of", without_limit)
    week = Week(3, node)
    week.run()
    week.change("option")
    week.run()
    with pytest.raises(AssertionError, match="not that of a fresh run"):
        week.check(week.rows)
