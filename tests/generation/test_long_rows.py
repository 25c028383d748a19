"""Long prompts: one cache, a limit that fits it, and a pass of their own."""

import csv
import json
import threading
import tracemalloc
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import trio
from msgspec.structs import replace

from p2pfleet import Client, P2pfleetError
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import WeightBlob
from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.publishing.node.submit.generation import memory
from p2pfleet.tables.inputs.bundle_file import SUFFIX, write_bundles
from p2pfleet.tasks import long_rows
from tests.e2e.local import document, p2pfleet
from tests.e2e.small_network import small_network
from tests.generation import tiny
from tests.generation.networks import volunteer
from tests.generation.tiny import Plain, decoder, prepared, tokens_of
from tests.generation.tiny_model import expected, write_model
from tests.support.generation.groups import INPUTS, Grouped, as_alone, steps  # noqa: F401
from tests.support.generation.labels import calls, model  # noqa: F401
from tests.support.generation.loop import Loop
from tests.support.jobs.publisher import publisher, running  # noqa: F401

LONG = np.random.default_rng(0).integers(0, 256, 900).tolist()


def test_every_chunk_is_read_into_the_same_cache_with_the_bytes_of_copying():
    loop, seen = Loop(prepared(decoder("genai"))), []
    run = loop.model._texts._run
    loop.model._texts._run = lambda *given: seen.append(run(*given)) or seen[-1]
    assert loop(prompt_bundle(LONG)) == Loop(decoder("genai"))(prompt_bundle(LONG))
    assert len(seen) == 4 + 23
    assert all(one[1] is seen[0][1] for one in seen)


def as_large(graph):
    return memory.with_one_cache(prepared(graph), [WeightBlob(bytes(32), 2**26)] * 25)


def test_a_large_model_in_standard_operators_returns_only_new_positions(steps):  # noqa: F811
    child = Grouped(as_large(decoder()))
    assert "in_place" in child.model.needs
    assert as_alone(child(INPUTS, 4), "optimum")
    assert max(rows for _, rows in steps) == 4
    assert Loop(as_large(decoder()))(prompt_bundle(LONG)) == Loop(decoder())(prompt_bundle(LONG))
    assert memory.one_cache(as_large(decoder())).token_bytes == 512
    assert memory.with_one_cache(prepared(decoder()), ()) == prepared(decoder())
    assert as_large(decoder(states="builder")) == prepared(decoder(states="builder"))


@pytest.mark.parametrize(
    ("layout", "states"), [("genai", None), ("genai", "builder"), ("optimum", None)]
)
def test_a_large_text_is_held_once_and_keeps_its_prefix(layout, states, steps, monkeypatch):  # noqa: F811
    monkeypatch.setattr(tiny, "LAYERS", 12)
    graph, cache = decoder(layout, states=states), 901 * 12 * 256
    prompts = [[*LONG, 1], [*LONG, 2], [*LONG, 3]]
    right, lengths = [Plain(graph).greedy(one, 6) for one in prompts], []
    child = Grouped(as_large(graph), Decoding(6), 2 * cache)
    run = child.model._texts._run
    child.model._texts._run = lambda n, feeds: (
        lengths.append(feeds["input_ids"].size) or run(n, feeds)
    )
    inputs = [*map(prompt_bundle, prompts)]
    inputs[2] = with_draft(inputs[2], np.int32([*right[2][:2], 0, 0]).tobytes(), 2000)
    tracemalloc.start()
    try:
        assert [tokens_of(one) for one in child(inputs)] == right
        assert cache < tracemalloc.get_traced_memory()[1] < 1.4 * cache
    finally:
        tracemalloc.stop()
    assert (steps, sum(lengths) < 1100) == ([], True)


def test_free_text_after_a_large_prefix_stays_in_the_tree(calls, steps):  # noqa: F811
    prompts = [[*LONG[:400], n] for n in range(4)]
    outputs = Grouped(model(), Decoding(20), 2**19)([*map(prompt_bundle, prompts)])
    assert [tokens_of(one) for one in outputs] == [Plain(decoder()).greedy(p, 20) for p in prompts]
    assert (steps, sum(tokens for tokens, _ in calls)) == ([], 400 + 4 * 20)


def test_only_a_large_cache_excludes_the_volunteers_that_copy_it(publisher, monkeypatch):  # noqa: F811
    layout = memory.one_cache(prepared(decoder("genai")))
    assert memory.needed_memory(layout, 100, 1000, 2000) == (1000 + 3 * 51_200, ())
    monkeypatch.setattr(memory, "SMALL_CACHE_BYTES", 500 * 512)
    assert memory.needed_memory(layout, 501, 1000, 2000) == (1000, ("in_place",))
    for kind, length, needed in ("genai", 900, True), ("genai", 90, False), ("optimum", 900, False):
        write_bundles(
            file := publisher.files / f"{kind}{length}{SUFFIX}", [prompt_bundle(LONG[:length])]
        )
        request = replace(
            publisher.request(decoder(kind), decoding=Decoding(4)), inputs=(str(file),)
        )
        assert ("in_place" in publisher.run(publisher.submitter.draft, request).needs) == needed


@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")
def test_long_rows_are_published_after_the_others_and_keep_their_places(tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "home"))
    monkeypatch.setattr(long_rows, "SPARE_TOKENS", 50)
    folder = write_model(tmp_path / "tiny")
    rows = ["a", "x" * 800, "b", "y" * 200, "c", "y" * 200, "d", "z" * 250, "e"]
    right = [expected(folder, one, 3) for one in rows]
    with small_network(tmp_path / "net") as net:
        volunteer(net)
        place = net.folder / "network.toml", net.owner.data_dir
        with Client(*place, own_cores=0, quorum=1, resume=False) as client:
            for given in (iter(rows), rows):
                assert [
                    [*one.tokens] for one in client.generate(folder, given, max_tokens=3)
                ] == right
            jobs = net.owner.client.call("jobs")

            # An autosave changes nothing, and an interruption is not shown as a success.
            (table := tmp_path / "in.csv").write_text("\n".join(["prompt", *rows]))
            next_pass = long_rows.LongRows.next_pass
            monkeypatch.setattr(
                long_rows.LongRows,
                "next_pass",
                lambda one: table.write_text("x") and next_pass(one),
            )
            assert [[*one.tokens] for one in client.generate(folder, table, max_tokens=3)] == right
            monkeypatch.setattr(long_rows.LongRows, "next_pass", lambda _: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                client.generate(folder, rows, max_tokens=3)
        (left,) = (one for one in net.owner.client.call("jobs") if one["state"] != "completed")
        assert (left["state"], left["postponed"]) == ("interrupted", 4)
        options = "--data-dir", place[1], "--json"
        done = p2pfleet("job", "results", left["id"], "--output", tmp_path / "out.csv", *options)
        assert (done.returncode, json.loads(done.stdout)["rows"]) == (1, {"total": 9, "failed": 4})
        assert p2pfleet("verify", tmp_path / "out.csv", *options).returncode == 0
        parts = [[one["units"] for one in job.get("parts") or [job]] for job in jobs]
        assert sorted(parts) == [[5, 2, 1], [8]]
        assert [wrong for agreed, wrong in net.records().values() if agreed] == [0]


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")
@pytest.mark.parametrize("word", ["pause", "cancel"])
def test_a_local_task_is_stopped_by_its_id_before_its_long_rows(tmp_path, monkeypatch, word):
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "home"))
    monkeypatch.setenv("P2PFLEET_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.setattr(long_rows, "SPARE_TOKENS", 50)
    folder, rows = write_model(tmp_path / "tiny"), ["a", "x" * 800, "b", "c"]
    seen = []

    def job(word):
        (record,) = tmp_path.glob("local/*/node-0/submitted/*.parts")
        found = document("job", word, record.stem[:12], fresh=True)
        return found.get("job", found)

    def steer():
        seen.append(job(word))
        stopped.set()
        seen.append(job("show"))  # its start is time enough for a part to go out
        if word == "pause":
            job("resume")

    stopped, can_read_again = threading.Event(), Preparation.can_read_again
    steering = threading.Thread(target=steer)

    async def steered_meanwhile(task):
        steering.start()
        await trio.to_thread.run_sync(stopped.wait, 60)
        return await can_read_again(task)

    monkeypatch.setattr(Preparation, "can_read_again", steered_meanwhile)
    with Client.local() as client:
        try:
            with suppress(P2pfleetError):
                answers = client.generate(folder, rows, max_tokens=3)
        finally:
            steering.join()
        last = job("show")
    state = "active" if word == "pause" else "cancelled"
    assert [(one["state"], one["postponed"], one["units"]) for one in seen] == [(state, 1, 3)] * 2
    if word == "pause":
        assert [[*one.tokens] for one in answers] == [expected(folder, one, 3) for one in rows]
    assert last["units"] == (4 if word == "pause" else 3)


@pytest.mark.e2e
def test_a_long_row_that_cannot_run_costs_no_other_row(tmp_path, monkeypatch):
    """The model's table of positions is shorter than the context that it states."""
    monkeypatch.chdir(tmp_path)
    folder = write_model(tmp_path / "tiny", context=4096)
    Path("in.csv").write_text("prompt\nfirst\n" + "x" * 2000 + "\nlast\n")
    words = "generate", folder, "in.csv", "--max-tokens", "3", "--local", "--output", "out.csv"
    for reused in (0, 2):
        done = p2pfleet(*words, "--json")
        found = json.loads(done.stdout)
        assert (found["rows"], found["reused"]) == ({"total": 3, "failed": 1}, reused)
        assert "cannot be run" in found["warnings"][-1]
        assert done.returncode == 1
        rows = list(csv.DictReader(Path("out.csv").read_text("utf-8-sig").splitlines(True)))
        assert ["has not been computed" in row["error"] for row in rows] == [False, True, False]
