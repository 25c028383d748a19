"""The publisher's trial of a generation job, in a real sandbox."""

from __future__ import annotations

import re
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import onnx
import pytest
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import Exact
from p2pfleet.core.model.memory import CacheSize
from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.rules.consent import unaccepted
from p2pfleet.core.wire.generation import UnitDecoding, draft_of, prompt_bundle
from p2pfleet.models import reading
from p2pfleet.publishing.node.submit.generation.findings import (
    TRIALS_FILE,
    Findings,
    StoredTrial,
    StoredTrials,
)
from p2pfleet.publishing.node.submit.generation.timing import Pace
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE, GenerationTrial
from p2pfleet.publishing.node.submit.limits import Usage, fitted
from p2pfleet.publishing.node.submit.model.job_model import JobModel
from p2pfleet.publishing.node.submit.model.warm_trials import WarmTrials
from p2pfleet.publishing.node.submit.prepare import prepare
from p2pfleet.publishing.node.submit.prepared import NodeServices
from p2pfleet.sandbox.config import ENGINE_SINCE
from p2pfleet.tables.inputs.bundle_file import SUFFIX, write_bundles
from tests.generation.tiny import VOCABULARY, decoder, prompt_files
from tests.sandbox import models
from tests.support.jobs.publisher import publisher, running  # noqa: F401
from tests.support.requests import flat_request

DECODING = Decoding(40, (2,), 700_000, 900_000, 5)
PROMPTS = [[5, 6, 7], list(range(10, 40)), [9] * 12]


@pytest.fixture
def draft(publisher):  # noqa: F811
    def make(model=None, prompts=PROMPTS, decoding=DECODING, **terms):
        terms = {"audit": 0.1, **terms}  # or each draft has a note on its full audit
        request = publisher.request(model or decoder(), decoding=decoding, **terms)
        request = request.changed(inputs=prompt_files(publisher.files, prompts))
        return publisher.run(publisher.submitter.draft, request)

    return make


def test_a_common_beginning_earns_credit_once(draft):
    reused = draft(prompts=[[5] * 400 + [own] for own in range(8)]).manifest.work
    repeated = draft(prompts=[[own] + [5] * 400 for own in range(8)]).manifest.work
    assert 0.1 * repeated < reused < 0.3 * repeated


def test_a_unit_with_its_own_decoding_declares_that_need(publisher):  # noqa: F811
    file = publisher.files / f"units{SUFFIX}"
    write_bundles(file, [prompt_bundle([5, 6], own=own) for own in (None, UnitDecoding(0, 1))])
    request = replace(publisher.request(decoder(), decoding=DECODING), inputs=(str(file),))
    needs = publisher.run(publisher.submitter.draft, request).table.needs
    assert "newer version" in unaccepted(needs, {*accepted_needs(None)} - {"unit_decoding"})
    assert not unaccepted(needs, accepted_needs(None))


def test_a_long_job_has_batches_of_prompts(publisher):  # noqa: F811
    file = publisher.files / f"units{SUFFIX}"
    write_bundles(file, [prompt_bundle([5, 6], stream=number) for number in range(2_000)])
    request = replace(publisher.request(decoder(), decoding=Decoding(256)), inputs=(str(file),))

    def drafted(**terms):
        return publisher.run(publisher.submitter.draft, request.changed(**terms))

    found = drafted(batch=1_000)
    assert (found.options.batch, found.manifest.units) == (25, 80), "25 answers fill a draft"
    assert "25 units instead of 1,000" in found.notes[0]
    assert table_fault(found.table, found.manifest) is None
    assert 4 <= drafted().options.batch <= 25
    assert drafted(batch=1).fingerprint == drafted().fingerprint, "releases stored a batch of 1"


def test_a_model_that_passes_its_own_check_is_checked_by_draft(draft):
    found = draft(decoder("genai"), confidence=0.9)
    assert (found.options.decoding, found.options.batch) == (DECODING, 0)
    assert sorted(found.needs) == ["contrib_ops", "drafts", "generation"]
    assert (found.manifest.units, found.manifest.comparison) == (3, SKETCH_TOLERANCE)
    assert (found.notes, found.warnings, found.ringers) == ((), (), ())
    assert table_fault(found.table, found.manifest) is None
    products = (15 + 40) * 2 * 32 * (12 * 32 + VOCABULARY)
    assert products < found.manifest.work < 1.5 * products


@pytest.mark.parametrize(
    ("dynamic", "hidden", "terms", "reason"),
    [
        (True, False, {}, "rounds its activations"),
        (True, True, {}, "fails its own check: "),
        (False, False, {"tolerance": False}, "byte for byte"),
    ],
)
def test_other_jobs_regenerate_within_the_publishers_class(
    draft, running, monkeypatch, dynamic, hidden, terms, reason  # noqa: F811
):  # fmt: skip
    if hidden:
        monkeypatch.setattr(
            "p2pfleet.publishing.node.submit.model.job_model.is_quantised", lambda model: False
        )
    found, own = (
        draft(decoder(dynamic=dynamic), **terms),
        running[0].report.capability.numeric_class,
    )
    assert found.options.decoding == replace(DECODING, gap_ppm=0, numeric_class=own)
    assert found.manifest.comparison == (Exact() if terms else SKETCH_TOLERANCE)
    (note,) = found.notes
    assert reason in note
    assert "numeric class" in note
    assert "drafts" not in found.needs
    assert not unaccepted(found.needs, accepted_needs(None, own))
    assert "numeric class" in unaccepted(found.needs, accepted_needs(None, bytes(32)))


def test_a_model_that_ignores_its_padding_regenerates(draft):
    model = onnx.load_from_string(decoder())
    for node in model.graph.node:
        if node.op_type == "Or":
            node.input[1] = node.input[0]
    found = draft(model.SerializeToString())
    assert found.options.decoding.gap_ppm == 0
    assert "in a group, its logits differ" in found.notes[0]


@pytest.mark.parametrize(("since", "separate"), [("1.0", True), ("999.0", False)])
def test_a_decoder_stays_one_file_on_an_older_onnxruntime(
    draft, publisher, running, monkeypatch, since, separate  # noqa: F811
):  # fmt: skip
    monkeypatch.setattr(running[0]._weights, "_read", publisher.packs.read)
    monkeypatch.setattr(reading, "MAX_FOLDED_DECODER_BYTES", 100_000)
    monkeypatch.setitem(ENGINE_SINCE, "weights", since)
    found = draft()
    assert ("weights" in found.needs, bool(found.options.weights)) == (separate, separate)
    assert found.options.decoding == DECODING


def test_the_trial_loads_the_model_once(draft, running, monkeypatch):  # noqa: F811
    load = Mock(wraps=running[0].load)
    monkeypatch.setattr(running[0], "load", load)
    draft()
    assert load.call_count == 1


@pytest.fixture
def stored(publisher, running, monkeypatch):  # noqa: F811
    """Give the publisher stored trials, and count the trials that run."""
    services = NodeServices(
        publisher.packs, running[0], sha256, trials=StoredTrials(publisher.files)
    )
    monkeypatch.setattr(publisher.submitter, "prepare", partial(prepare, services))
    runs, run = [], GenerationTrial._run
    monkeypatch.setattr(GenerationTrial, "_run", lambda *given: (runs.append(1), run(*given))[1])
    return runs


def test_a_stored_trial_gives_the_same_job_and_holds_no_answer(draft, stored, publisher):  # noqa: F811
    first, again = draft(), draft(prompts=[[3] * 30, [4] * 3, [8] * 12])
    assert len(stored) == 1
    for field in ("limits", "comparison", "lease_ms"):
        assert getattr(again.manifest, field) == getattr(first.manifest, field)
    assert (again.options, again.needs) == (first.options, first.needs)
    assert len(again.first.outputs) == len(first.first.outputs)
    assert any(draft_of(first.first.outputs))
    assert not any(draft_of(again.first.outputs))

    file = publisher.files / TRIALS_FILE
    file.write_text(re.sub(r'"memory_bytes": \d+', f'"memory_bytes": {2**30}', file.read_text()))
    assert draft().manifest.limits.memory_bytes > 2**30 > first.manifest.limits.memory_bytes

    file.write_text("[{")
    draft(), draft()
    assert len(stored) == 2, "a damaged file is replaced"


@pytest.mark.parametrize(
    ("change", "trials"),
    [
        ({"prompts": [[1] * 47]}, 1),
        ({"prompts": [[1] * 16]}, 1),
        ({"prompts": [[1] * 48]}, 2),
        ({"prompts": [[1] * 15]}, 2),
        ({"decoding": replace(DECODING, seed=6)}, 1),
        ({"decoding": replace(DECODING, temperature_ppm=0)}, 2),
        ({"model": decoder("genai")}, 2),
        ({"memory_mb": 700}, 2),
        ({"decoding": replace(DECODING, gap_ppm=1000)}, 2),
    ],
)
def test_only_another_model_terms_or_length_are_tried_again(draft, stored, change, trials):
    """The first job's longest text has 70 tokens."""
    draft(), draft(**change)
    assert len(stored) == trials


def test_a_stored_trial_does_not_hide_the_end_of_the_context(draft, stored):
    draft(prompts=[[1] * 984])
    with pytest.raises(P2pfleetError, match="1,026 with"):
        draft(prompts=[[1] * 986])


def test_a_failed_check_is_not_stored(draft, stored):
    assert not draft(decoder(dynamic=True)).options.decoding.gap_ppm
    draft(decoder(dynamic=True))
    assert len(stored) == 2


def test_a_longer_text_gets_more_memory_than_the_stored_trial_took():
    trial = StoredTrial("", Findings(Pace(1, 1), 100, b"", ""), Usage(900, weights_bytes=500), ())
    assert [trial.usage_for(text).memory_bytes for text in (80, 100, 125)] == [900, 900, 1000]


@pytest.fixture
def offline(publisher, running, monkeypatch):  # noqa: F811
    """Prepare jobs as an offline node; list each load, and the length of each text that is read."""
    trials, warm = StoredTrials(publisher.files), WarmTrials(lambda suits: nullcontext())
    services = NodeServices(publisher.packs, running[0], sha256, warm=warm, trials=trials)

    def for_a_job(request, context, **given):
        return prepare(services, request, context._replace(estimates=False), **given)

    monkeypatch.setattr(publisher.submitter, "prepare", for_a_job)
    seen, load, check = [], running[0].load, GenerationTrial._check
    monkeypatch.setattr(running[0], "load", lambda *given: seen.append("load") or load(*given))
    monkeypatch.setattr(
        GenerationTrial, "_check", lambda *given: seen.append(given[1]) or check(*given)
    )
    return seen


def test_an_offline_node_reads_no_prompt_and_loads_the_model_for_one_trial_only(draft, offline):
    first, longer = draft(decoder("genai")), draft(decoder("genai"), prompts=[[1] * 900])
    assert offline == ["load", 12]
    assert (longer.options, longer.needs) == (first.options, first.needs)
    assert (longer.options.decoding, longer.manifest.comparison) == (DECODING, SKETCH_TOLERANCE)


def test_a_short_trial_allows_for_the_cache_and_measures_a_text_that_may_not_fit(
    draft, offline, monkeypatch
):
    def memory_mb(token_bytes):
        size = CacheSize(token_bytes)
        monkeypatch.setattr(JobModel, "one_cache", size)
        return draft(decoder("genai")).manifest.limits.memory_mb

    assert 70 * 16 < memory_mb(16 * 2**20) <= 2048
    assert offline == ["load", 12]
    memory_mb(2**30)
    assert offline[2:] == [70, "load"]


@pytest.mark.parametrize(
    ("model", "terms"), [(decoder(), {}), (decoder("genai"), {"memory_mb": 700})], ids=[0, 1]
)
def test_a_given_limit_and_a_model_that_copies_its_cache_are_measured(draft, offline, model, terms):
    draft(model, **terms)
    assert offline == ["load", 70]


def test_a_model_that_fails_a_short_trial_gets_a_whole_one_every_time(draft, offline, monkeypatch):
    monkeypatch.setattr(
        "p2pfleet.publishing.node.submit.generation.trial._distance", lambda *_: 1.0
    )
    assert [draft(decoder("genai")).options.decoding.gap_ppm for _ in range(2)] == [0, 0]
    assert offline == ["load", 12, 70] * 2


def test_separate_weights_do_not_push_a_limit_past_default_volunteers():
    usage = Usage(1900 * 2**20, weights_bytes=900 * 2**20)
    assert fitted(flat_request("model.onnx"), usage).limits.memory_mb == 2048


def test_without_audits_every_class_may_regenerate(draft):
    found = draft(decoder(dynamic=True), audit=0.0)
    assert found.needs == ("generation",)


def test_a_text_may_fill_the_context_exactly(draft):
    assert draft(prompts=[[1] * 985]).manifest.units == 1
    assert draft(prompts=[[1]], decoding=Decoding(1)).options.decoding.gap_ppm


@pytest.mark.parametrize(
    ("how", "words"),
    [
        ({"prompts": [[1], [1] * 986]}, r"prompt-1.*986 tokens, 1,026 with.*lower the token limit"),
        ({"prompts": [[1], []]}, r"prompt-1.*is empty"),
        ({"prompts": [[1, -4]]}, "negative token id"),
        ({"decoding": Decoding(0)}, "cannot be published"),
        ({"ringers": 2}, "--ringers does not apply"),
        ({"model": models.model([], [("x", 1, [1])], [("x", 1, [1])], {})}, "not a text decoder"),
    ],
)
def test_what_cannot_run_is_refused_with_the_reason(draft, how, words):
    with pytest.raises(P2pfleetError) as raised:
        draft(**how)
    assert re.search(words, f"{raised.value.message} {raised.value.advice}")
