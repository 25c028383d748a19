"""Test the reuse keys of rows and models, and the terms and bounds that reuse requires."""

from itertools import combinations
from pathlib import Path
from tempfile import mkdtemp

import numpy as np
import onnx
import pytest

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.comparison import OutputTolerance
from p2pfleet.core.rules.terms import TASK_STOP, TRUSTED_STOP
from p2pfleet.evidence.row_text import missed_bound
from p2pfleet.publishing.node.reuse.usable import cause_text
from p2pfleet.publishing.node.reuse.weaker_terms import votes_needed, weaker_term
from p2pfleet.publishing.node.submit.submission import stop_of
from p2pfleet.publishing.records.request import TERMS
from p2pfleet.publishing.records.stored_terms import noted, rule_terms, terms_hash
from p2pfleet.publishing.records.usage import KEY_ENTRY, WHOLE_UNIT, Usage, most_rows, packed
from p2pfleet.tasks import row_keys
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.row_keys import ModelKey, Reuse
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from tests.generation import tiny_model
from tests.sound import tiny as sound
from tests.support.requests import flat_request
from tests.tasks import tiny


def keys(task, model, items, limited=False):
    """Return the model's key with that of each row that is computed, or only its ``limited``."""
    folder = Path(mkdtemp(dir=model.parent))
    made = prepare_task(task, model, items, folder, plan=lambda *_: Reuse(once=True))
    digest, entries = ModelKey(made.model).digest, KEY_ENTRY.iter_unpack(made.keys.read_bytes())
    return {(digest, key) for key, _, at in entries if at >= 0 or (at < WHOLE_UNIT and not limited)}


def assert_all_differ(task, model, items, *options):
    found = [(one, keys(task(**one), model, items)) for one in ({}, *options)]
    for (first, some), (second, others) in combinations(found, 2):
        assert some.isdisjoint(others), (first, second)
    assert found[0][1] == keys(task(), model, items[::-1] * 2)
    assert found[0][1] > keys(task(), model, items[-1:])


def test_options_that_change_a_vector_or_a_label_change_the_key(tmp_path):
    model, texts = tiny.text_model(tmp_path / "text"), ["red cat", "blue dog dog", "dog cat"]
    assert_all_differ(
        Embed, model, texts, {"normalize": False}, {"pooling": "cls"}, {"prefix": "é "}
    )
    model = tiny.pair_model(tmp_path / "pair", ["entailment", "neutral", "contradiction"])
    labels = ({"labels": one} for one in (["red", "cat"], ["cat", "red"], ["red", "dog"]))
    assert_all_differ(Classify, model, texts, *labels)
    assert keys(Classify(top=2), model, texts) == keys(Classify(), model, texts)


def test_options_that_change_a_transcript_change_the_key(tmp_path):
    clips = [sound.wav(tmp_path / f"{at}.wav", sound.bursts(2, at)) for at in range(2)]
    model = sound.whisper(tmp_path / "model")
    assert_all_differ(
        Transcribe,
        model,
        clips,
        {"language": "en"},
        {"translate": True},
        {"vocabulary": "w1"},
        {"mel_bits": 16},
    )


def test_options_that_change_an_answer_change_the_key(tmp_path):
    model, warm = tiny_model.write_model(tmp_path / "model"), {"temperature": 0.5}
    assert_all_differ(
        Generate, model, ["Hi", "Ho"], {"system": "Be brief"}, {"raw": True},
        {"stop": ["a"]}, {"n": 2}, warm, {"temperature": 0.6}, warm | {"top_p": 0.5},
        warm | {"seed": 1}, *({"choices": ["a", one], "hint": False} for one in "bc"),
    )  # fmt: skip
    assert len(keys(Generate(**warm), model, ["Hi"] * 3, limited=True)) == 3, (
        "samples are drawn for each row"
    )
    before = keys(Generate(), model, ["Hi"])
    shorter = keys(Generate(max_tokens=3), model, ["Hi"])
    assert before - shorter == keys(Generate(), model, ["Hi"], limited=True) < before
    tiny_model.write_model(model, ends=(tiny_model.END, 5))
    assert before.isdisjoint(keys(Generate(), model, ["Hi"]))


def test_a_model_key_covers_side_files_and_the_rules(tmp_path, monkeypatch):
    path = tiny.text_model(tmp_path) / "model.onnx"
    onnx.save(onnx.load(path), path, save_as_external_data=True, location="w", size_threshold=0)
    first = ModelKey(path)
    first.check()
    (tmp_path / "new").write_bytes((tmp_path / "w").read_bytes()[::-1])
    (tmp_path / "new").replace(tmp_path / "w")
    with pytest.raises(P2pfleetError, match="has changed"):
        first.check()
    second = ModelKey(path)
    monkeypatch.setattr(row_keys, "RULES", row_keys.RULES + 1)
    assert len({first.digest, second.digest, ModelKey(path).digest}) == 3


SURE, PRIVATE = {"confidence": 0.99}, {"private": True}
STRICTER = {
    "quorum": ({"quorum": 1}, {}),
    "confidence": (SURE, {"confidence": 0.999}),
    "assume_faulty": (SURE, SURE | {"assume_faulty": 0.3}),
    "model_class": (SURE, SURE | {"model_class": "text"}),
    "exact": ({}, {"tolerance": False}),
    "tolerance": ({"tolerances": (OutputTolerance("y", 10**12, 0),)}, {}),
    "audit": ({"audit": 0.05}, {}),
    "ringers": ({}, {"ringers": 3}),
    "strict": ({}, {"strict": True}),
    "private": ({}, PRIVATE),
    "volunteers": (PRIVATE, PRIVATE | {"volunteers": ("a",)}),
}


@pytest.mark.parametrize("term", STRICTER)
def test_weaker_terms_do_not_meet_stricter_ones(term):
    weak, strict = (flat_request(**one) for one in STRICTER[term])
    assert weaker_term(weak, 100, 50_000, strict) == term
    assert weaker_term(strict, 100, 50_000, strict) == weaker_term(weak, 100, 50_000, weak) == ""
    unordered = term in ("model_class", "tolerance", "private")
    assert weaker_term(strict, 100, 50_000, weak) == (term if unordered else "")


@pytest.mark.parametrize("detached", [False, True])
def test_which_rules_meet_the_default(detached):
    def unmet(earlier, asked):
        return weaker_term(flat_request(**earlier), 100, 50_000, flat_request(**asked))

    default, trusted = {"weighted": not detached}, {"weighted": True, "quorum": "trusted"}
    assert [unmet(one, default) for one in (trusted, {}, {"quorum": 2}, SURE)] == [""] * 4
    assert unmet({"quorum": 1}, default) == unmet(trusted, {"quorum": 3}) == "quorum"
    assert (unmet(default, trusted), unmet({"confidence": 0.9}, trusted)) == ("", "confidence")
    assert unmet(trusted, SURE) == "assume_faulty"


def _votes(earlier, asked):
    return votes_needed(earlier.checking, asked.checking)


def test_a_strangers_single_vote_is_reused_only_where_it_was_asked_for():
    default, trusted = flat_request(weighted=True), flat_request(weighted=True, quorum="trusted")
    of_0_7 = flat_request(**rule_terms(TRUSTED_STOP, {"quorum": None, "confidence": None}))
    assert of_0_7 == trusted
    earlier = trusted, flat_request(**SURE), default
    assert [_votes(one, default) for one in earlier] == [2, 2, 1]
    assert [_votes(one, flat_request(quorum=2)) for one in earlier] == [2, 2, 2]
    assert [_votes(one, trusted) for one in earlier] == [1, 1, 1]


def test_the_default_rule_is_no_term_and_needs_audits():
    plain, weighted = flat_request(), flat_request(weighted=True)
    assert (terms_hash(plain), noted(plain)) == (terms_hash(weighted), noted(weighted))
    assert stop_of(weighted.checking) == TASK_STOP
    assert stop_of(flat_request(weighted=True, quorum="trusted").checking) == TRUSTED_STOP
    assert stop_of(flat_request(weighted=True, audit=0).checking) == stop_of(plain.checking)


def test_more_audits_than_the_default_meet_it():
    assert weaker_term(flat_request(max_wrong=0.001), 100_000, 43_000, flat_request()) == ""


@pytest.mark.parametrize(("share", "warned"), [(0.01, 0), (0.011, 1), (None, 1)])
def test_a_bound_above_max_wrong_is_reported(share, warned):
    view = {"reused": 5, "basis": {"wrong_share_max": share}}
    assert (len(missed_bound(view, 0.01)), missed_bound(view, None)) == (warned, [])


def test_every_term_is_compared_or_does_not_concern_the_checks():
    assert TERMS.keys() - STRICTER.keys() - {"max_wrong"} == {
        "replicas_max", "purpose", "subject", "licence", "own_cores", "memory_mb", "cpu_s",
        "output_mb", "lease_s", "window_s", "shards", "batch", "expires_h", "priority", "deadline",
        "budget", "key_delegate", "resume",
    }  # fmt: skip


def test_wrong_results_are_taken_to_be_the_most_repeated():
    times = [1, 5, 2, 1, 2, 1]
    for wrong in range(7):
        assert most_rows(wrong, {2: 2, 5: 1}) == max(map(sum, combinations(times, wrong)))


@pytest.mark.parametrize(
    ("uses", "repeats"), [([[3, 1]], {}), ([[1, 2]], {}), ([[1, 0]], {2: 1}), ([[1, 1]] * 2, {})]
)
def test_a_usage_that_does_not_add_up_is_refused(uses, repeats):
    assert Usage("", "", (packed(np.array([[3, 1]])),), {3: 1}).uses([1]).tolist() == [[3, 1]]
    with pytest.raises(Malformed):
        Usage("", "", (packed(np.array(uses)),), repeats).uses([1])


@pytest.mark.parametrize(
    ("asked", "said"),
    [
        ({"tolerance": False}, "has --exact, and they were computed without it"),
        ({"strict": True}, "has --strict, and they were computed without it"),
        ({"quorum": 3}, "fewer agreeing volunteers"),
        ({"audit": 0.5}, "audited a smaller share"),
    ],
)
def test_the_note_says_how_the_earlier_job_differed(asked, said):
    earlier, later = flat_request("m", ()), flat_request("m", (), **asked)
    assert said in cause_text(weaker_term(earlier, 100, 100_000, later))
