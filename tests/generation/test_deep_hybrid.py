"""Qwen3.5 at its published depth, with narrow random weights at int4, on two numeric classes."""

import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.convert import Converter, find_model
from p2pfleet.convert.loss import PASSAGE
from p2pfleet.tasks.generate import Generate
from tests.bench.label_accuracy import loaded
from tests.bench.real_sizes import MODELS, write_checkpoint
from tests.e2e.local import finished
from tests.e2e.small_network import small_network
from tests.generation.masked import CHOSEN, JSON
from tests.generation.networks import publish, volunteer
from tests.generation.tiny_model import chat
from tests.support.generation.jobs import MASKED, PROMPTS, penalised, staged
from tests.support.generation.labels import calls  # noqa: F401
from tests.support.models.processors import (
    here,
    older_cpu,  # noqa: F401
)

pytestmark = [pytest.mark.long, pytest.mark.e2e]

NARROW = {
    "hidden_size": 128, "intermediate_size": 384, "num_attention_heads": 2, "vocab_size": 49152,
    "num_key_value_heads": 1, "linear_num_key_heads": 1, "linear_num_value_heads": 2,
}  # fmt: skip


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder, python = tmp_path_factory.mktemp("deep"), Converter(lambda _: True).python("a test")
    found = {}
    for name in ("Qwen3-4B", "Qwen3.5-4B"):
        write_checkpoint(MODELS[name] | NARROW, folder / name, python)
        found[name] = find_model(folder / name, Generate(), Converter(), "int4").onnx
    return found


@here
def test_nobody_honest_is_penalised_and_a_false_label_is_caught(models, older_cpu, tmp_path):  # noqa: F811
    model, masks = models["Qwen3.5-4B"], [JSON, CHOSEN, None] * 8
    prompts = [chat(f"user Label this text: {PASSAGE[n : 13 * n]}") for n in range(1, 25)]
    with small_network(tmp_path / "net") as net:
        net.owner.client = ControlClient(net.owner.data_dir, timeout_s=600)
        honest = volunteer(net), volunteer(net, package=older_cpu)
        classes = {one.status()["sandbox"]["numeric_class"] for one in honest}
        assert len(classes) == 2
        job = publish(net, model, prompts, MASKED, masks, 2, audit=1.0)
        basis = finished(net.owner.client, job, 900)["basis"]
        assert (basis["executed"], basis["wrong"], basis["near"]) == (24, 0, 0)
        assert [net.records()[one.peer] for one in honest] == [(24, 0)] * 2
        crook = volunteer(net, "cheat")
        for mask in (JSON, CHOSEN):
            terms, before = {"masks": [mask] * len(PROMPTS), "version": 2}, net.records()
            right = staged(net, model, *honest[::-1], MASKED, name="honest", **terms)
            assert (
                staged(net, model, crook, honest[1], MASKED, name="other-label", **terms) == right
            )
            assert penalised(net, before) == [crook]


@pytest.mark.parametrize("rows", [8, 64])
def test_choices_take_at_most_three_times_the_calls_of_qwen3(models, calls, rows):  # noqa: F811
    texts, counts = [PASSAGE[13 * n :][: 100 + n] for n in range(rows)], []
    for name, path in models.items():
        model, units = loaded(path.parent, texts, ["positive", "negative", "mixed"], "before")
        model._texts._run = None  # every call is one of the tree
        calls.clear()
        for number, unit in enumerate(units):
            model.join(number, memoryview(unit))
        while model.group.busy:
            model.group.advance()
        assert all(model.group.finished.values())
        print(f"{name}: {len(calls)} calls, {sum(tokens for tokens, _ in calls)} tokens")
        counts.append(len(calls))
    assert counts[1] <= 3 * counts[0]
