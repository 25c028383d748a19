"""A round of ``fit`` is torch's step on the same rows. ``test_torch.py`` runs these cases."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, kl_div, mse_loss

from p2pfleet import SGD, Client, P2pfleetError, export, fit_here
from p2pfleet.training.order import Order
from p2pfleet.training.totals import split_totals

ROWS, UNITS, IGNORED = 23, 5, -100
CUT = Order(0, ROWS, UNITS, UNITS).cut()
WEIGHTS = torch.tensor([1.0, 9.0, 0.25])
Loss = Callable[[Any, Any], Any]

torch.manual_seed(0)
X = torch.randn(ROWS, 4)
DENSE = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
CLASSES = torch.tensor([0, 1, 2, 0, 0, 0, 2] * 4)[:ROWS]
TOKENS = torch.randint(3, 30, (ROWS, 7))
MASK = (torch.arange(7) < torch.randint(3, 8, (ROWS, 1))).long()


def ignoring(labels: Any, value: int = IGNORED) -> Any:
    """Ignore about a third of the labels, and all of one unit."""
    chance = torch.rand(labels.shape, generator=torch.Generator().manual_seed(1))
    labels = labels.masked_fill(chance < 0.3, value)
    labels[CUT[1]] = value
    return labels


def each(found: Any, target: Any) -> Any:
    return cross_entropy(found, target, reduction="none")


def in_place(found: Any, target: Any) -> Any:
    loss = 0.1 * cross_entropy(found, target, reduction="sum")
    loss += found.square().mean()
    return loss


def balanced(found: Any, target: Any) -> Any:
    """Weigh the positive class by how rare it is in the batch."""
    weight = (1 - target).sum() / target.sum()
    return binary_cross_entropy_with_logits(found[:, 0], target, pos_weight=weight)


SOME = ignoring(CLASSES)
LOSSES: dict[str, tuple[Loss, Any]] = {
    "class weights": (nn.CrossEntropyLoss(WEIGHTS), CLASSES),
    "ignored": (cross_entropy, SOME),
    "another ignore_index": (nn.CrossEntropyLoss(ignore_index=255), ignoring(CLASSES, 255)),
    "smoothing": (nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.2), SOME),
    "soft labels": (nn.CrossEntropyLoss(WEIGHTS), X[:, :3].softmax(1)),
    "sum": (nn.CrossEntropyLoss(WEIGHTS, reduction="sum"), SOME),
    "sum and constant": (lambda y, t: 3 - each(y, t).sum() - y.sum(), SOME),
    "sum and mean": (in_place, SOME),
    "weights and mean": (lambda y, t: cross_entropy(y, t, WEIGHTS) + y.square().mean(), SOME),
    "two denominators": (
        lambda y, t: cross_entropy(y, t[:, 0]) + cross_entropy(-y, t[:, 1], WEIGHTS),
        torch.stack([SOME, CLASSES.flip(0)], 1),
    ),
    "own mask": (lambda y, t: each(y, t).sum() / (t >= 0).sum().clamp(min=1), SOME),
    "mean over a mean": (lambda y, t: each(y, t).mean() / ((t >= 0).float().mean() + 1e-8), SOME),
    "batchmean": (
        lambda y, t: kl_div(y.log_softmax(1), t, reduction="batchmean"),
        X[:, :3].softmax(1),
    ),
    "balanced in the batch": (balanced, (CLASSES == 1).float()),
    "selected rows": (lambda y, t: cross_entropy(y[t >= 0], t[t >= 0]), SOME),
}


def assert_same_step(fitted: Any, module: nn.Module, loss: Any) -> None:
    """``fitted`` has taken one step with a rate of 1."""
    learned = {name: one for name, one in module.named_parameters() if one.requires_grad}
    gradients = torch.autograd.grad(loss, [*learned.values()], materialize_grads=True)
    wanted = torch.cat([one.flatten() for one in gradients]).numpy()
    steps = [one.detach().numpy() - fitted.parameters[name] for name, one in learned.items()]
    found = np.concatenate(steps, axis=None)
    assert fitted.losses[0] == pytest.approx(loss.item(), rel=1e-5)
    assert np.linalg.norm(found - wanted) < 1e-4 * np.linalg.norm(wanted)


def one_round(step: Any, target: Any, **more: Any) -> Any:
    data = {"input": X.numpy(), "target": target.numpy()}
    return fit_here(step, None, data, optimizer=SGD(1.0), **{"rounds": 1, "units": UNITS, **more})


@pytest.mark.parametrize("name", LOSSES)
def test_a_round_is_the_step_of_torch(name: str) -> None:
    loss, target = LOSSES[name]
    step = export.train_step(DENSE, loss, (X[:6], target[:6]))
    assert_same_step(one_round(step, target), DENSE, loss(DENSE(X), target))
    assert_same_step(one_round(step, target, units=ROWS), DENSE, loss(DENSE(X), target))
    rows = np.concatenate([CUT[unit] for unit in Order(0, ROWS, UNITS, 3).of_round(0)])
    part = one_round(step, target, units_a_round=3)
    assert_same_step(part, DENSE, loss(DENSE(X[rows]), target[rows]))


class Penalised(nn.Sequential):
    def forward(self, input: Any) -> Any:
        return super().forward(input), self[0].weight.square().sum()


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_a_penalty_on_the_parameters_counts_once(reduction: str) -> None:
    def loss(found: Any, target: Any) -> Any:
        return cross_entropy(found[0], target, reduction=reduction) + 0.1 * found[1]

    module = Penalised(*DENSE)
    step = export.train_step(module, loss, (X[:6], SOME[:6]))
    assert_same_step(one_round(step, SOME), module, loss(module(X), SOME))


@pytest.fixture(scope="module")
def plain() -> export.TrainStep:
    """Its example has no ignored label."""
    return export.train_step(DENSE, cross_entropy, (X[:6], CLASSES[:6]))


def test_volunteers_ignore_labels_that_the_example_lacks(plain: export.TrainStep) -> None:
    data = {"input": X.numpy(), "target": SOME.numpy()}
    with Client.local(2) as client:
        fitted = client.fit(plain, None, data, rounds=1, optimizer=SGD(1.0), units=UNITS)
    assert_same_step(fitted, DENSE, cross_entropy(DENSE(X), SOME))


def test_a_round_in_which_no_label_counts_has_no_gradient(plain: export.TrainStep) -> None:
    fitted = one_round(plain, torch.full((ROWS,), IGNORED))
    assert fitted.losses == (0.0,)
    for name, value in plain.parameters.items():
        np.testing.assert_array_equal(fitted.parameters[name], value)


def test_a_checkpoint_of_the_step_without_totals_is_resumed(
    plain: export.TrainStep, tmp_path: Path
) -> None:
    model, totals = split_totals(plain.model)
    assert totals
    file = tmp_path / "run.safetensors"
    one_round(export.TrainStep(model, plain.parameters), CLASSES, checkpoint=file)
    resumed = one_round(plain, CLASSES, checkpoint=file, rounds=3)
    assert resumed.losses == pytest.approx(one_round(plain, CLASSES, rounds=3).losses, rel=1e-5)


def dice(found: Any, target: Any) -> Any:
    shares = found.sigmoid()
    return 1 - 2 * (shares * target).sum() / (shares.sum() + target.sum())


@pytest.mark.parametrize(
    ("loss", "target", "said"),
    [
        (lambda y, t: mse_loss(y, t).sqrt(), X[:6, :3], "cannot be split"),
        (dice, X[:6, :3].sigmoid(), "cannot be split"),
        (
            lambda y, t: cross_entropy(y @ t.T, torch.arange(t.shape[0])),
            X[:6, :3],
            "cannot be split",
        ),
        (nn.CrossEntropyLoss(WEIGHTS), CLASSES[1:2], "two or more rows"),
        (LOSSES["own mask"][0], torch.full((6,), IGNORED), "a count that is zero"),
        (cross_entropy, torch.full((6,), IGNORED), "labels that count"),
    ],
    ids=["root", "dice", "contrastive", "one row", "empty mask", "all ignored"],
)
def test_a_loss_that_cannot_be_split_is_refused(loss: Loss, target: Any, said: str) -> None:
    with pytest.raises(P2pfleetError, match=said):
        export.train_step(DENSE, loss, (X[: len(target)], target))


SIZES: dict[str, Any] = {
    "vocab_size": 30, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2,
    "intermediate_size": 24, "max_position_embeddings": 16, "pad_token_id": 0,
}  # fmt: skip
MODELS = {
    "BertForMaskedLM": ignoring(TOKENS),
    "BertForTokenClassification": ignoring(TOKENS % 3),
    "BertForSequenceClassification": SOME,
    "LlamaForCausalLM": ignoring(TOKENS),
}


@pytest.mark.parametrize("name", MODELS)
def test_a_round_is_the_step_of_transformers(name: str) -> None:
    kind, labels = getattr(transformers, name), MODELS[name]
    module = kind(kind.config_class(**SIZES, num_labels=3)).eval()
    inputs = {"attention_mask": MASK, "input_ids": TOKENS}
    step = export.train_step(module, None, ({k: v[:6] for k, v in inputs.items()}, labels[:6]))
    data = {key: one.numpy() for key, one in {**inputs, "target": labels}.items()}
    fitted = fit_here(step, None, data, rounds=1, optimizer=SGD(1.0), units=UNITS)
    assert_same_step(fitted, module, module(**inputs, labels=labels).loss)
