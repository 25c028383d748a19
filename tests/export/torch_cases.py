"""Define the cases that ``test_torch.py`` runs in an environment with PyTorch."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pfleet import SGD, Client, P2pfleetError, export, fit_here
from p2pfleet.export import training
from p2pfleet.models.local_model import LocalModel


class Reader(nn.Module):
    """A small transformer."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        self.words = nn.Embedding(20, 16)
        self.layer = nn.TransformerEncoderLayer(
            16, 2, 32, dropout=dropout, batch_first=True, activation="gelu"
        )
        self.head = nn.Linear(16, 5)

    def forward(self, tokens: Any) -> Any:
        return self.head(self.layer(self.words(tokens)).mean(1))


class Partly(nn.Module):
    """Two inputs, named outputs, a frozen parameter, and one that nothing comes of."""

    def __init__(self) -> None:
        super().__init__()
        self.turn = nn.Linear(8, 8)
        self.turn.bias.requires_grad_(False)
        self.idle = nn.Linear(2, 2)

    def forward(self, one: Any, two: Any) -> Any:
        return {"sum": self.turn(one) + two, "product": one * two}


class Undecided(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.turn = nn.Linear(8, 8)

    def forward(self, x: Any) -> Any:
        return self.turn(x) if x.sum() > 0 else x


def classes(rows: int, count: int = 4) -> Any:
    return torch.arange(rows) % count


def images(*shape: int) -> Any:
    return torch.linspace(-2, 2, int(np.prod(shape))).sin().reshape(shape)


# With as many rows as features: nothing may take the one for the other.
DENSE = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
STEPS: dict[str, tuple[nn.Module, Callable[..., Any], Any]] = {
    "dense": (DENSE, functional.cross_entropy, (images(8, 8), classes(8))),
    "convolutions": (
        nn.Sequential(
            nn.Conv2d(2, 8, 3, padding=1, stride=2), nn.GELU(), nn.MaxPool2d(3, 2, 1),
            nn.Conv2d(8, 8, 3, groups=4, dilation=2, padding=1), nn.BatchNorm2d(8).eval(),
            nn.AdaptiveAvgPool2d((2, 1)), nn.Flatten(), nn.Linear(16, 4),
        ),
        nn.CrossEntropyLoss(label_smoothing=0.1),
        (images(6, 2, 17, 18), classes(6)),
    ),
    "transposed": (
        nn.Sequential(
            nn.Conv1d(2, 8, 3, stride=2), nn.Tanh(),
            nn.ConvTranspose1d(8, 4, 3, stride=2, groups=2, output_padding=1),
            nn.AvgPool1d(3, 2, 1, ceil_mode=True, count_include_pad=False), nn.Flatten(),
            nn.LayerNorm(44), nn.Linear(44, 4),
        ),
        functional.mse_loss,
        (images(6, 2, 20), images(6, 4)),
    ),
    "transformer": (
        Reader(), functional.cross_entropy, (classes(42, 20).reshape(6, 7), classes(6, 5)),
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", STEPS)
def test_a_step_gives_the_loss_and_the_gradients_of_torch(name: str) -> None:
    module, loss, (inputs, target) = STEPS[name]

    step = export.train_step(module, loss, (inputs, target))

    model = LocalModel(step.model)
    (batch,) = [spec.name for spec in model.signature.inputs if spec.name in ("input", "tokens")]
    assert step.parameters.keys() == dict(module.named_parameters()).keys()
    for rows in (3, len(inputs)):  # it takes batches of any size
        found = model.run(
            {**step.parameters, batch: inputs[:rows].numpy(), "target": target[:rows].numpy()}
        )
        module.zero_grad()
        wanted = loss(module(inputs[:rows]), target[:rows])
        wanted.backward()
        assert found.pop("loss") == pytest.approx(wanted.item(), rel=1e-5)
        assert found.keys() == {f"grad.{name}" for name in step.parameters}
        for name, parameter in module.named_parameters():
            gradient = parameter.grad.numpy()
            np.testing.assert_allclose(found[f"grad.{name}"], gradient, rtol=1e-3, atol=1e-6)


def test_what_torch_exports_wrongly_without_a_word_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(training, "decompositions", dict)
    module, loss, example = STEPS["dense"]
    with pytest.raises(P2pfleetError, match=r"disagree on 'grad\."):
        export.train_step(module, loss, example)


def test_a_module_is_exported_as_it_evaluates_and_left_as_it_was() -> None:
    module = Reader(dropout=0.5)
    tokens = classes(42, 20).reshape(6, 7)

    data = export.torch(module, tokens)

    assert module.training
    assert module.layer.dropout.training
    found = LocalModel(data).run({"tokens": tokens[:2].numpy()})
    np.testing.assert_allclose(
        found["output"], module.eval()(tokens[:2]).detach(), rtol=1e-4, atol=1e-5
    )
    assert __file__.encode() not in data, "strangers would read where the source lies"


def test_inputs_outputs_and_frozen_parameters_keep_their_names() -> None:
    module, example = Partly(), (images(8, 8), images(8, 8) + 1)
    signature = LocalModel(export.torch(module, example)).signature
    assert [spec.name for spec in signature.inputs] == ["one", "two"]
    assert [spec.name for spec in signature.outputs] == ["sum", "product"]

    step = export.train_step(
        module, lambda found, target: ((found["sum"] - target) ** 2).mean(), (example, images(8, 8))
    )
    assert set(step.parameters) == {"turn.weight", "idle.weight", "idle.bias"}
    found = LocalModel(step.model).run(
        {**step.parameters, "one": example[0].numpy(), "two": example[1].numpy(),
         "target": images(8, 8).numpy()}
    )  # fmt: skip
    assert not found["grad.idle.weight"].any()
    assert found["grad.turn.weight"].any()


@pytest.mark.parametrize(
    ("module", "loss", "example", "said"),
    [
        (Reader(0.1), functional.cross_entropy, (classes(42).reshape(6, 7), classes(6)), "dropout"),
        (nn.BatchNorm1d(8), functional.cross_entropy, (images(8, 8), classes(8)), "buffers"),
        (DENSE, nn.CrossEntropyLoss(reduction="none"), (images(8, 8), classes(8)), "scalar"),
        (Undecided(), functional.mse_loss, (images(8, 8), images(8, 8)), "branch"),
        (DENSE, functional.mse_loss, images(8, 8), "a pair"),
        (DENSE.forward, functional.mse_loss, (images(8, 8), images(8, 4)), "a torch.nn.Module"),
        (
            nn.Linear(8, 4, device="meta"),
            functional.mse_loss,
            (images(8, 8), images(8, 4)),
            "cpu()",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_step_on_which_volunteers_could_not_agree_is_refused(
    module: Any, loss: Any, example: Any, said: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(P2pfleetError) as caught:
        export.train_step(module, loss, example)
    assert said in str(caught.value)
    assert capfd.readouterr() == ("", "")


def test_volunteers_certify_a_step_as_it_is() -> None:
    module, loss, (inputs, target) = STEPS["dense"]
    step = export.train_step(module, loss, (inputs, target))
    with Client.local(2) as client:
        found = client.submit(
            step.model, **step.parameters, input=inputs.numpy(), target=target.numpy()
        ).result(120)
    assert found["loss"] == pytest.approx(loss(module(inputs), target).item(), rel=1e-5)


def test_what_fit_trains_is_what_torch_trains() -> None:
    module, loss, (inputs, target) = STEPS["dense"]
    step = export.train_step(module, loss, (inputs, target))
    own = copy.deepcopy(module)
    optimizer = torch.optim.SGD(own.parameters(), lr=0.5, momentum=0.9)
    for _ in range(10):
        optimizer.zero_grad()
        loss(own(inputs), target).backward()
        optimizer.step()

    found = fit_here(
        step, None, {"input": inputs.numpy(), "target": target.numpy()},
        rounds=10, optimizer=SGD(0.5, momentum=0.9), units=3,
    )  # fmt: skip

    assert found.losses[-1] < found.losses[0]
    for name, parameter in own.named_parameters():
        np.testing.assert_allclose(found.parameters[name], parameter.detach(), atol=1e-4)
