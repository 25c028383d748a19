"""A publisher's ledger of items, and the stream of answers that a client reads."""

from __future__ import annotations

import msgspec

from p2pfleet.core.effects import UnitRow
from p2pfleet.core.model.ids import JobId, sha256
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Certificate
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.publishing.node.results.answers import READ_ITEMS, AnswerStream, portions
from p2pfleet.publishing.node.results.items import ItemLedger
from p2pfleet.publishing.node.results.outcomes import Answer
from tests.spec.folders import BAD, GOOD

BATCHING = Batching(items=8, size=3)
OUTPUTS = {0: [GOOD, "input: no", GOOD], 2: [GOOD, GOOD]}


def row(batch, state):
    certificate = Certificate(JobId(bytes(32)), batch, sha256(b""), None, (), (), None)
    return UnitRow(batch, state, b"no agreement" if state == "failed" else encode(certificate))


def ledger_of(tmp_path, outputs, *stored):
    rows = [(one.unit, one.state, one.detail) for one in stored]
    return ItemLedger(BATCHING, lambda: rows, lambda batch, _: outputs[batch], tmp_path / "file")


def moved(ledger, *rows):
    ledger.note({one.unit: one for one in rows})
    ledger.update(over=False)
    counts, failures = ledger.summary
    return dict(+counts), [item for item, _ in failures], ledger.letters()


def test_the_ledger_follows_batches_through_their_states(tmp_path):
    ledger = ledger_of(tmp_path, OUTPUTS, row(0, "certified"))
    assert moved(ledger) == ({"certified": 3}, [], "cccooooo")
    assert moved(ledger, row(1, "failed"), row(2, "settled"), row(0, "settled")) == (
        {"settled": 4, "failed": 4}, [1, 3, 4, 5], "sfsfffss",
    )  # fmt: skip
    assert moved(ledger, row(1, "certified")) == (
        {"settled": 4, "failed": 1, "certified": 3}, [1], "sfscccss",
    )  # fmt: skip


def test_failures_are_known_after_the_outputs_were_evicted(tmp_path):
    rows = row(0, "settled"), row(2, "settled")
    ledger_of(tmp_path, OUTPUTS, *rows).update(over=True)
    assert moved(ledger_of(tmp_path, {}, *rows)) == ({"settled": 4, "failed": 1}, [1], "sfsoooss")


def test_failures_that_release_0_2_0_saved_are_read_again_if_the_output_is_here(tmp_path):
    (tmp_path / "file").write_bytes(msgspec.msgpack.encode({0: [], 2: [[7, "input: no"]]}))
    ledger = ledger_of(tmp_path, {0: OUTPUTS[0]}, row(0, "settled"), row(2, "settled"))
    assert moved(ledger)[1] == [1, 7]


def test_each_output_is_read_once(tmp_path):
    outputs = dict(OUTPUTS)
    ledger = ledger_of(tmp_path, outputs)
    moved(ledger, row(0, "settled"))
    outputs[0] = ["input: changed"] * 3
    assert moved(ledger, row(0, "settled"), row(2, "settled"))[1] == [1]
    assert not ledger.behind(over=False)


def answer(tmp_path, state, items=(GOOD, "input: no", GOOD)):
    data = encode_batch(items)
    file = tmp_path / sha256(data).hex()
    file.write_bytes(b"pack" + data)
    return Answer(1, state, digest=file.name, path=str(file), offset=4, length=len(data))


def news(stream, *answers, over=False):
    return {
        item: value if isinstance(value, str) else value["answer"].tobytes()
        for one in stream.due(answers, over)
        for item, value in stream.read(one, BATCHING)
    }


def test_a_certified_item_comes_once_and_a_failure_only_when_it_is_settled(tmp_path):
    stream = AnswerStream(final=False)
    assert news(stream, answer(tmp_path, "certified")) == {3: b"good", 5: b"good"}
    assert news(stream, answer(tmp_path, "certified")) == {}
    assert news(stream, answer(tmp_path, "settled")) == {4: "input: no"}
    assert news(stream, answer(tmp_path, "settled")) == {}  # as after a restart of the node


def test_a_malformed_item_fails_only_when_it_is_settled(tmp_path):
    stream, items = AnswerStream(final=False), [b"abc", GOOD, GOOD]
    assert news(stream, answer(tmp_path, "certified", items)) == {4: b"good", 5: b"good"}
    assert "malformed" in news(stream, answer(tmp_path, "settled", items))[3]


def test_an_overturned_batch_comes_again(tmp_path):
    stream = AnswerStream(final=False)
    news(stream, answer(tmp_path, "certified", [BAD] * 3))
    assert news(stream, answer(tmp_path, "settled")) == {3: b"good", 4: "input: no", 5: b"good"}


def test_final_results_wait_for_settlement_or_the_end_of_the_job(tmp_path):
    stream, certified = AnswerStream(final=True), answer(tmp_path, "certified", [GOOD] * 3)
    assert (news(stream, certified), stream.again()) == ({}, [])
    assert (news(stream, over=True), stream.again()) == ({}, [1])
    assert (list(news(stream, certified, over=True)), stream.again()) == ([3, 4, 5], [])


def test_a_missing_or_damaged_output_is_asked_for_again(tmp_path):
    stream, settled = AnswerStream(final=True), answer(tmp_path, "settled")
    (tmp_path / settled.digest).write_bytes(b"pack" + encode_batch([GOOD, "input: so", GOOD]))
    for one in (Answer(1, "settled", digest=settled.digest), settled):
        assert (news(stream, one), stream.again()) == ({}, [1])
    assert (len(news(stream, answer(tmp_path, "settled"))), stream.again()) == (3, [])


def test_a_failed_batch_fails_each_of_its_items():
    failed = Answer(2, "failed", "no agreement")
    assert news(AnswerStream(final=True), failed) == {6: "no agreement", 7: "no agreement"}


def test_a_group_is_limited_in_items():
    answers = [Answer(batch, "settled") for batch in range(5)]
    groups = portions(answers, Batching(5 * READ_ITEMS // 2, READ_ITEMS // 2))
    assert [len(group) for group in groups] == [2, 2, 1]
