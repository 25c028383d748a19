"""Run a transformers language model in float32 while its matrices stay in their mapped files.

``decoder_exporter.py`` imports this module in the converter's environment.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ml_dtypes
import numpy as np
import torch
from safetensors import safe_open
from torch.nn import functional

if TYPE_CHECKING:
    from p2pfleet.convert import quantiser
    from p2pfleet.convert.language import text_model
else:
    import quantiser
    from language import text_model

Array = np.ndarray[Any, Any]

TILE_ROWS = 1024


def as_array(tensor: Any) -> Array:
    """Return a view of a tensor."""
    if tensor.dtype == torch.bfloat16:
        return tensor.detach().view(torch.int16).numpy().view(ml_dtypes.bfloat16)  # type: ignore[no-any-return]
    return tensor.detach().numpy()  # type: ignore[no-any-return]


def placeholder(tensor: Any) -> Any:
    """Return a float32 tensor of the same shape that stores one element."""
    return torch.full((1,) * tensor.ndim, torch.nan).expand(tensor.shape)


def is_mappable(model: Any) -> bool:
    """Whether all matrices are in linear layers, embeddings and convolutions, unlike experts."""
    return all(
        isinstance(module, torch.nn.Linear | torch.nn.Embedding | torch.nn.Conv1d)
        for module in model.modules()
        if any(weight.ndim > 1 for weight in module.parameters(recurse=False))
    )


class MappedModel:
    """The language model in ``source``.

    Each matrix of ``model`` is a float32 placeholder of one element, so that the library builds all
    else in float32. Unless it :func:`is_mappable`, all weights are loaded instead.

    Attributes:
        whole: The model with its other parts, such as an encoder of pictures.
        missing: The weights of ``model`` that the files lack.
        missing_beside: Those of the other parts.
        unused: The tensors of the files that the model does not use.
    """

    def __init__(self, source: Path) -> None:
        config = text_model.read_config(source)
        tensors: dict[str, Any] = {}
        for path in sorted(source.glob("*.safetensors")):
            file: Any = safe_open(path, "pt")
            tensors |= {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        self._stored: dict[int, Any] = {}
        if is_mappable(text_model.language_model(text_model.without_weights(config))):
            self._load(config, {name: self._placeholder(one) for name, one in tensors.items()})
            matrices = (one for one in self.model.parameters() if one.ndim == 2)
            # The library may split or join tensors while it loads them.
            if self.missing or all(self._stands_in(one) for one in matrices):
                return
        self._stored = {}
        self._load(config, tensors)

    def _placeholder(self, tensor: Any) -> Any:
        if tensor.ndim != 2 or not tensor.is_floating_point():
            return tensor
        empty = placeholder(tensor)
        self._stored[empty.data_ptr()] = tensor, empty
        return empty

    def _load(self, config: Any, tensors: dict[str, Any]) -> None:
        options = {"dtype": torch.float32, "attn_implementation": "eager"}
        self.whole, info = text_model.model_class(config).from_pretrained(
            None, config=config, state_dict=tensors, output_loading_info=True, **options
        )
        self.model = text_model.language_model(self.whole.eval())
        used = set(map(id, self.model.state_dict(keep_vars=True).values()))
        named = self.whole.state_dict(keep_vars=True)
        self.missing = sorted(name for name in info["missing_keys"] if id(named[name]) in used)
        self.missing_beside = sorted({*info["missing_keys"]} - {*self.missing})
        self._beside = {id(one) for one in named.values()} - used
        self.unused = sorted(info["unexpected_keys"])

    def _stands_in(self, weight: Any) -> bool:
        return weight.data_ptr() in self._stored and self.stored(weight).shape == weight.shape

    def stored(self, weight: Any) -> Any:
        """Return the tensor that ``weight`` stands for."""
        return self._stored.get(weight.data_ptr(), (weight,))[0]

    def is_tied(self) -> bool:
        """Whether the output layer has the values of the embedding."""
        layers = self.model.get_input_embeddings(), self.model.get_output_embeddings()
        return quantiser.is_tied(*(as_array(self.stored(one.weight)) for one in layers))

    @contextmanager
    def with_stored_weights(self) -> Iterator[Any]:
        """Give the model with its mapped matrices, to read them and not to run it."""
        weights = [(one, one.data) for one in self.model.parameters()]
        try:
            for weight, data in weights:
                weight.requires_grad_(False).data = self.stored(data)
            yield self.model
        finally:
            for weight, data in weights:
                weight.data = data

    def logits(
        self,
        ids: list[int],
        last: int,
        rounding: quantiser.Rounding,
        observe: Callable[[Array, Array], None] = lambda rows, inputs: None,
        pictures: Mapping[str, Any] | None = None,
    ) -> Any:
        """Return the logits of the ``last`` tokens, and let ``observe`` see each product.

        ``pictures`` has the further inputs for the pictures among the tokens.
        """
        keeps = self.whole._supports_logits_to_keep()
        options = {"use_cache": False} | ({"logits_to_keep": last} if keeps else {})
        options |= pictures or {}
        with self.computing(rounding, observe, ids):
            return self.whole(input_ids=torch.tensor([ids]), **options).logits[0, -last:]

    def computing(
        self,
        rounding: quantiser.Rounding,
        observe: Callable[[Array, Array], None] = lambda rows, inputs: None,
        ids: list[int] | None = None,
    ) -> Any:
        """Return a context in which the model runs. Each table that ``ids`` index is rounded."""
        table = self.model.get_input_embeddings().weight
        head = self.model.get_output_embeddings().weight
        embedding = rounding.of_product(head.shape, len(table)) if self.is_tied() else rounding

        def product(given: Any, weight: Any, bias: Any = None) -> Any:
            rows = as_array(self.stored(weight))
            observe(rows, as_array(given))
            own = quantiser.Rounding("float32") if id(weight) in self._beside else rounding
            values = own.of_product(rows.shape, len(table)).values
            tiles = (values(rows[at : at + TILE_ROWS]) for at in range(0, len(rows), TILE_ROWS))
            found = torch.cat([given @ torch.from_numpy(tile).T for tile in tiles], -1)
            return found if bias is None else found + bias

        def call(_mode: Any, function: Any, _types: Any, given: Any = (), named: Any = None) -> Any:
            if function is functional.linear:
                return product(*given, **named or {})
            if function is torch.addmm:  # GPT-2's linear layers
                return product(given[1], given[2].T, given[0])
            if function is functional.embedding:
                rows = self.stored(given[1])[given[0].flatten()]
                if given[1] is table:
                    rows = torch.from_numpy(embedding.values(as_array(rows)))
                elif given[0].flatten().tolist() == ids:
                    rows = torch.from_numpy(rounding.values(as_array(rows)))
                return rows.float().reshape(*given[0].shape, -1)
            return function(*given, **named or {})

        return type("Mapped", (torch.overrides.TorchFunctionMode,), {"__torch_function__": call})()
