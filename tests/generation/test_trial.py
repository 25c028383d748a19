"""The publisher's trial of a generation job, in a real sandbox."""

from __future__ import annotations

import re
from unittest.mock import Mock

import onnx
import pytest
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import Exact
from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.rules.consent import unaccepted
from p2pfleet.core.wire.generation import UnitDecoding, prompt_bundle
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.models import reading
from p2pfleet.publisher.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.publisher.submit.limits import Usage, fitted
from p2pfleet.sandbox.config import ENGINE_SINCE
from p2pfleet.tables.inputs.bundle_file import SUFFIX, write_bundles
from tests.generation.tiny import VOCABULARY, decoder, prompt_files
from tests.sandbox import models
from tests.support.jobs.publisher import publisher, running  # noqa: F401

DECODING = Decoding(40, (2,), 700_000, 900_000, 5)
PROMPTS = [[5, 6, 7], list(range(10, 40)), [9] * 12]


@pytest.fixture
def draft(publisher):  # noqa: F811
    def make(model=None, prompts=PROMPTS, decoding=DECODING, **terms):
        request = publisher.request(model or decoder(), decoding=decoding, **terms)
        request = replace(request, inputs=prompt_files(publisher.files, prompts))
        return publisher.run(publisher.submitter.draft, request)

    return make


def test_a_common_beginning_earns_credit_once(draft):
    reused = draft(prompts=[[5] * 400 + [own] for own in range(8)]).manifest.work
    repeated = draft(prompts=[[own] + [5] * 400 for own in range(8)]).manifest.work
    assert 0.1 * repeated < reused < 0.3 * repeated


def test_a_unit_with_its_own_decoding_keeps_older_volunteers_away(publisher):  # noqa: F811
    file = publisher.files / f"units{SUFFIX}"
    write_bundles(file, [prompt_bundle([5, 6], own=own) for own in (None, UnitDecoding(0, 1))])
    request = replace(publisher.request(decoder(), decoding=DECODING), inputs=(str(file),))
    needs = publisher.run(publisher.submitter.draft, request).table.needs
    assert "newer version" in unaccepted(needs, {*accepted_needs(None)} - {"unit_decoding"})
    assert not unaccepted(needs, accepted_needs(None))


def test_a_long_job_has_batches_unless_too_many_volunteers_would_skip_it(publisher):  # noqa: F811
    file = publisher.files / f"units{SUFFIX}"
    write_bundles(file, [prompt_bundle([5, 6], stream=number) for number in range(2_000)])
    request = replace(publisher.request(decoder(), decoding=Decoding(256)), inputs=(str(file),))

    def drafted(*lacking, **terms):
        publisher.connect(current=3)
        offers = publisher.members.offers
        for peer, needs in zip(list(offers), lacking, strict=False):
            offer = offers[peer][1]
            offers[peer] = 0, replace(offer, accepts=tuple({*offer.accepts} - needs))
        return publisher.run(publisher.submitter.draft, replace(request, **terms))

    release, tab = {"prompt_batches"}, {"prompt_batches", "generation"}
    found = drafted(tab, batch=1_000)
    assert (found.options.batch, found.manifest.units) == (25, 80), "25 answers fill a draft"
    assert "25 units instead of 1,000" in found.notes[0]
    assert table_fault(found.table, found.manifest) is None
    assert "newer version" in unaccepted(found.table.needs, {*accepted_needs(None)} - release)
    assert drafted(tab, tab).options.batch == 0, "one volunteer says nothing about a network"
    assert 4 <= drafted(tab).options.batch <= 25
    plain = drafted(release, release)
    assert (plain.options.batch, sorted(plain.table.needs)) == (0, ["drafts", "generation"])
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
            "p2pfleet.publisher.submit.model.job_model.is_quantised", lambda model: False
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


def test_separate_weights_do_not_push_a_limit_past_default_volunteers():
    usage = Usage(1900 * 2**20, weights_bytes=900 * 2**20)
    assert fitted(SubmitRequest("model.onnx"), usage).memory_mb == 2048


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
