"""Round the weights of a float32 decoder that is already in ONNX format."""

import shutil
from collections.abc import Callable
from math import prod
from pathlib import Path

import onnx
from google.protobuf.message import DecodeError

from p2pfleet.convert import quantiser
from p2pfleet.convert.loss import PASSAGE, logits_of, measure_loss
from p2pfleet.convert.unrounded import left_in_float32
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.models import ModelSource, read_parts
from p2pfleet.sandbox.inside.generation.names import PAST
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.tasks.model_config import interpreting

SETTINGS = (
    "chat_template.jinja", "config.json", "genai_config.json", "generation_config.json",
    "pictures.json", "special_tokens_map.json", "tokenizer.json", "tokenizer_config.json",
)  # fmt: skip
_EXACT = (onnx.TensorProto.FLOAT, onnx.TensorProto.INT64, onnx.TensorProto.BOOL)
_LOSS_TOKENS, _MIN_MATRIX = 256, 256


class OnnxDecoder:
    """A decoder with float32 weights. Raises :class:`P2pfleetError` for any other model.

    Attributes:
        settings: Its configuration and tokenizer files, by name.
        files: All its files.
        size: The size of its graph and its weights.
    """

    def __init__(self, source: ModelSource) -> None:
        self._source = source
        data, weights, _ = read_parts(source.onnx, decoder=[lambda _: None], separate=True)
        self._ranges = {offset: (one.path, one.offset) for one, offset in weights.items()}
        try:
            self._model = onnx.load_from_string(data)
        except DecodeError:
            raise self._refusal("it is not an ONNX file") from None
        graph = self._model.graph
        inputs = [one.name for one in graph.input]
        if "input_ids" not in inputs or not any(name.startswith(PAST) for name in inputs):
            raise self._refusal("it is not a language model with a KV cache")
        for one in graph.initializer:
            is_matrix = len(one.dims) in (2, 3) and prod(one.dims) >= _MIN_MATRIX
            if is_matrix and one.data_type not in _EXACT:
                raise self._refusal("its weights are already quantised, or in 16 bits")
        self.settings = {name: path for name in SETTINGS if (path := source.file(name))}
        if "tokenizer.json" not in self.settings:
            raise self._refusal("it has no tokenizer.json")
        paths = dict.fromkeys((source.onnx.resolve(), *(one.path.resolve() for one in weights)))
        self.files = [*paths, *self.settings.values()]
        self.size = len(data) + sum(one.size for one in weights)

    def write(
        self, precision: str, target: Path, status: Callable[[str], None]
    ) -> dict[str, float]:
        """Write the model with its settings into ``target``, and return its loss."""
        from tokenizers import Tokenizer

        for name, path in self.settings.items():
            shutil.copyfile(path, target / name)
        with interpreting(self._source, "tokenizer.json"):
            tokenizer = Tokenizer.from_file(str(target / "tokenizer.json"))
        tokenizer.no_padding()
        tokens = tokenizer.encode(PASSAGE).ids[:_LOSS_TOKENS]
        try:
            status("computing a test text with the original weights")
            original = logits_of(self._source.onnx, tokens)  # which also admits the model
            arrays = quantiser.mapped(self._model, lambda _, offset: self._ranges[offset])
            step, rounding = f"writing the weights in {precision}", quantiser.Rounding(precision)
            quantiser.write_model(self._model, arrays, rounding, target, lambda _: status(step))
            del rounding
            if left := left_in_float32(target / "model.onnx"):
                raise self._refusal(left, "choose another")
            status("measuring the loss")
            return measure_loss(original, logits_of(target / "model.onnx", tokens))
        except (ModelError, quantiser.Unsuitable) as error:
            raise self._refusal(" ".join(str(error).split()).rstrip(".")[:300]) from None

    def _refusal(self, reason: str, otherwise: str = "name the original") -> P2pfleetError:
        return usage_error(
            f"{option('precision')} cannot be applied to {self._source.onnx}: {reason}.",
            f"Leave the option out, or {otherwise} language model.",
        )
