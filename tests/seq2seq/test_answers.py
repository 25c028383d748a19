"""Encoder-decoder models in the decoding loop and in the task, against transformers' answers."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.core.model.needs import SOURCES
from p2pfleet.core.rules.tabs import GPU_ACCEPTS
from p2pfleet.core.wire.generation import SourceText, prompt_bundle
from p2pfleet.models import read_parts
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE, Prompts
from p2pfleet.publishing.node.submit.items import Sample
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.sandbox.inside.generation.names import SOURCE
from p2pfleet.sandbox.inside.generation.sources import Rules
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.generation.tiny import decoder, tokens_of
from tests.generation.tiny_model import write_model
from tests.seq2seq.models import FAMILIES, convert_all, expected, prepared
from tests.support.generation.groups import Grouped, steps
from tests.support.generation.loop import Loop

__all__ = ["steps"]


def arrays(bundle):
    return arrays_from_bundle(bundle, 2**20)


def graph(folder):
    return read_parts(folder / "model.onnx")[0]


def check_family(models, name, scratch):
    files, units = prepared(models, name, scratch)
    loop = Loop(graph(models / name), files.decoding)
    alone = list(map(loop, units))
    for unit, output, row in zip(units, alone, expected(models, name)["rows"], strict=True):
        ours = [*arrays(unit)["prompt"], *tokens_of(output)]
        is_forced = name in ("bart", "marian") and len(row["tokens"]) == 24
        assert ours == row["tokens"][: -1 if is_forced else None]
        sketch = row["sketch"][len(arrays(unit)["prompt"]) - 1 : len(ours) - 1]
        assert arrays(output)["sketch"][:, 1] == pytest.approx(sketch, abs=1e-3)
    grouped = Grouped(graph(models / name), files.decoding)(units * 3, 7)
    checked = [loop(unit, tokens_of(output)) for unit, output in zip(units, alone, strict=True)]
    assert len(loop.calls) == 1
    corrected = [loop(unit, tokens_of(alone[0])) for unit in units]
    for found, right in zip([*grouped, *checked, *corrected], alone * 5, strict=True):
        assert verdict(found, right, SKETCH_TOLERANCE) == "same"


@pytest.mark.parametrize("name", FAMILIES)
def test_answers_equal_the_librarys_alone_in_a_group_and_from_a_draft(
    models, name, tmp_path, steps
):
    check_family(models, name, tmp_path)
    assert max(rows for _, rows in steps) == 7


@pytest.mark.long
def test_the_converter_still_writes_such_models(tmp_path, monkeypatch):
    convert_all(tmp_path)
    for name in FAMILIES:
        (scratch := tmp_path / f"task-{name}").mkdir()
        check_family(tmp_path, name, scratch)


def test_a_prompt_joins_a_group_after_a_shared_call_of_the_encoder(models, tmp_path, monkeypatch):
    files, units = prepared(models, "t5", tmp_path)
    child, sources, reads = Grouped(graph(models / "t5"), files.decoding), [], []
    engine, reader = child.model._engine, child.model._texts
    run, feed = engine.run, reader.feed
    monkeypatch.setattr(
        engine, "run", lambda n, feeds: sources.append(feeds[SOURCE]) or run(n, feeds)
    )
    monkeypatch.setattr(reader, "feed", lambda *given: reads.append(given) or feed(*given))
    child(units)
    (shared,) = sources
    assert shared[:, 0].tolist() == [token for one in units for token in arrays(one)["source"]]
    assert [tokens for tokens, *_ in reads if tokens] == [[0]]


@pytest.mark.parametrize(
    ("rules", "text", "banned"),
    [
        (Rules(0, 3, ()), [1, 2, 3, 1, 2, 4, 1, 2], {3, 4}),
        (Rules(0, 3, ()), [1, 1], set()),
        (Rules(0, 1, ()), [1, 2], {1, 2}),
        (Rules(3, 0, (7,)), [1, 1], {7, 9}),
        (Rules(3, 0, (7,)), [1, 1, 1], {7}),
    ],
)
def test_the_rules_ban_repeated_runs_an_early_end_and_bad_words(rules, text, banned):
    assert set(rules.banned(text, [9])) == banned


@pytest.mark.parametrize(
    "source",
    [None, SourceText([]), SourceText([-1]), SourceText([4], [0]), SourceText([4], [0] * 5_000)],
)
def test_a_missing_or_malformed_source_is_a_fault_of_the_input(models, source):
    with pytest.raises(ModelError) as raised:
        Loop(graph(models / "t5"))(prompt_bundle([0], 3, source=source))
    assert raised.value.kind == "input"


def test_a_language_model_takes_no_source_and_no_languages(tmp_path):
    with pytest.raises(ModelError):
        Loop(decoder())(prompt_bundle([0], 3, source=SourceText([4])))
    with pytest.raises(P2pfleetError, match="takes no --target-language"):
        prepare_task(Generate(target_language="deu"), write_model(tmp_path / "m"), ["a"], tmp_path)


def test_an_unknown_token_in_one_source_fails_only_that_unit(models, tmp_path):
    files, units = prepared(models, "t5", tmp_path)
    units.insert(2, prompt_bundle([0], 3, source=SourceText([10**6])))
    found = Grouped(graph(models / "t5"), files.decoding)(units)
    assert [at for at, one in enumerate(found) if one is None] == [2]


def test_a_text_beyond_the_limit_is_refused_and_one_at_the_limit_is_answered(models, tmp_path):
    files, (unit,) = prepared(models, "bart", tmp_path, ["§" * 47, "§" * 47 + "a", " "])
    assert (len(arrays(unit)["source"]), files.failed) == (96, 2)
    assert "has 97 tokens, and the model reads 96" in files.warnings[0]
    assert len(tokens_of(Loop(graph(models / "bart"), files.decoding)(unit))) > 4


def test_beams_get_one_note_and_applied_settings_no_warning(models, tmp_path):
    files, _ = prepared(models, "bart", tmp_path)
    assert (files.assumptions, files.warnings) == ((), ())
    assert ["4 beams" in one for one in files.notes] == [True]


@pytest.mark.parametrize("name", ["t5", "marian", "nllb"])
def test_characters_that_the_model_cannot_read_get_a_warning(models, tmp_path, name):
    files, _ = prepared(models, name, tmp_path, ["the river", "the 今天 mill"])
    assert [one[:30] for one in files.warnings] == ["1 of the texts have characters"]


def test_without_a_stated_limit_a_long_text_has_room_for_its_translation(models, tmp_path):
    folder = shutil.copytree(models, tmp_path / "copy")
    (folder / "t5/generation_config.json").write_text('{"decoder_start_token_id": 0}')
    (folder / "t5/tokenizer_config.json").write_text('{"model_max_length": 512}')
    _, units = prepared(folder, "t5", tmp_path, ["a", "7" * 200, "7" * 400])
    assert [int(arrays(one)["max_tokens"]) for one in units] == [256, 404, 511]


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("nllb", {"target_language": None}, "needs --target-language.*deu_Latn"),
        ("nllb", {"source_language": None}, "needs --source-language"),
        ("nllb", {"target_language": "fr"}, "no language 'fr'.*such as fra_Latn"),
        ("marian", {"target_language": None}, "needs --target-language.*deu, nld"),
        ("marian", {"source_language": "eng"}, "takes no --source-language"),
        ("t5", {"target_language": "deu"}, "takes no --target-language"),
    ],
)
def test_a_missing_or_wrong_language_is_refused(models, tmp_path, name, options, message):
    with pytest.raises(P2pfleetError, match=message):
        prepared(models, name, tmp_path, **options)


def test_another_language_or_rule_gives_other_keys(models, tmp_path):
    folder, keys = shutil.copytree(models, tmp_path / "copy"), set()
    settings = folder / "nllb/generation_config.json"
    stated = json.loads(settings.read_text())
    changes = {}, {"source_language": "eng_Latn"}, {"target_language": "eng_Latn"}, {}
    for number, options in enumerate(changes):
        settings.write_text(json.dumps(stated | {"min_length": 5 * (number == 3)}))
        (scratch := tmp_path / str(number)).mkdir()
        keys.add(prepared(folder, "nllb", scratch, ["a"], **options)[0].keys.read_bytes())
    assert len(keys) == 4


def test_the_trial_covers_the_longest_source_and_answer_and_no_browser_takes_it(models, tmp_path):
    files, units = prepared(models, "bart", tmp_path)
    prompts = Prompts(files.decoding)
    for unit in units:
        prompts.add(Sample(0, "a", unit))
    longest = arrays(prompts.unit(prompts.longest_text - 3, 3))
    assert len(longest["source"]) == max(len(arrays(one)["source"]) for one in units)
    assert (len(longest["prompt"]) + 3, len(prompts.common)) == (23, 0)
    assert prompts.needs == (SOURCES,)
    assert SOURCES not in GPU_ACCEPTS
    assert np.array_equal(arrays(prompts.unit(3, 3))["prompt"], [2, 0])
