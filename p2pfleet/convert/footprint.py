"""Estimate what a model needs from its list of files and config.json, before any download."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from p2pfleet.convert.precision import PRECISIONS, converted_bytes, text_config
from p2pfleet.models import Repository, hub_spec
from p2pfleet.models.layout import DEFAULT_FILES, SAFETENSORS
from p2pfleet.models.reading import MAX_FOLDED_BYTES
from p2pfleet.sandbox.config import PREPACKED_MAX_BYTES

MIB: Final = 2**20
SLOT_BYTES: Final = 768 * MIB
"""What a slot usually needs beside separate weights."""
PACKED_INT4: Final = 0.65
"""The share of 4-bit weights of which onnxruntime makes a packed copy."""
CACHE_MARGIN: Final = 1.5
"""A fitted limit also has the attention scores of a long text, and a margin."""
LOAD_FACTOR: Final = 3
"""A model in one file takes so many times its size while it loads."""
_STATE_SETTINGS: Final = re.compile("'(linear_conv_kernel_dim|conv_L_cache|mrope_section)'")
"""Those of linear attention, of convolutions and of multimodal positions."""


class Footprint(NamedTuple):
    """A model that has yet to be downloaded or converted.

    Attributes:
        spec: Its name, as the user gave it.
        download_bytes: What is not on this machine yet.
        weights_bytes: The size in which volunteers get it.
        converts: Whether it is converted first.
        generates: Whether it is a language model.
        precision: The one that the user chose.
        smaller: The size at each lower precision that it can be given, the highest first.
        token_bytes: The size of its KV cache for one token.
        tokens: The length of a usual row with its answer; 0 if that is unknown.
        needs_states: Whether its job will have the need ``states``.
    """

    spec: str
    download_bytes: int
    weights_bytes: int
    converts: bool = False
    generates: bool = False
    precision: str | None = None
    smaller: Mapping[str, int] = {}
    token_bytes: int = 0
    tokens: int = 0
    needs_states: bool = False

    @classmethod
    def of_checkpoint(
        cls, repository: Repository, files: Sequence[str], generates: bool, precision: str | None
    ) -> Footprint:
        """Describe the conversion of the safetensors ``files``."""
        config, size = _config(repository), checkpoint_bytes(repository, files)
        offered: Sequence[str] = PRECISIONS[PRECISIONS.index(precision or "float32") :]
        sizes = {
            one: converted_bytes(config, size, one) for one in offered[: 3 if generates else 1]
        }
        weights, download = sizes.pop(offered[0]), _missing_bytes(repository, files, size)
        found = cls(repository.spec, download, weights, True, generates, precision, sizes)
        return found._with_layers(config) if generates else found

    @classmethod
    def of_onnx(
        cls, repository: Repository, file: str, generates: bool, precision: str | None
    ) -> Footprint:
        """Describe the download of an ONNX ``file`` and the side files that are named after it."""
        files = [one for one in repository.files if one.startswith(file)]
        size, smaller = sum(map(repository.size, files)), dict[str, int]()
        # Beside its original, the default file is the float32 one.
        if file in DEFAULT_FILES and any(one in repository.files for one in SAFETENSORS):
            size = size or 4 * parameters(_config(repository))
            smaller = {one: converted_bytes({}, size, one) for one in PRECISIONS[1:] if generates}
        download, converts = _missing_bytes(repository, files, size), precision in PRECISIONS[1:]
        if converts:
            size, smaller = converted_bytes({}, size, str(precision)), {}
        elif re.search("q4|int4", file):
            precision = "int4"
        found = cls(repository.spec, download, size, converts, generates, precision, smaller)
        return found._with_layers(_config(repository)) if generates else found

    def _with_layers(self, config: Mapping[str, Any]) -> Footprint:
        has_states = _STATE_SETTINGS.search(repr(config)) is not None
        return self._replace(token_bytes=token_bytes(config), needs_states=has_states)

    @property
    def disk_bytes(self) -> int:
        """The download, the converted model, and the job's copy of that in the data folder."""
        return self.download_bytes + (1 + self.converts) * self.weights_bytes

    def unit_bytes(self, precision: str = "", once: bool = False) -> int:
        """Return the memory limit that its job will have, also at one of the ``smaller``.

        With ``once``, return what that counts as on Linux, which holds packed weights only once.
        """
        weights = self.smaller.get(precision, self.weights_bytes)
        if weights <= MAX_FOLDED_BYTES and not self.generates:
            return LOAD_FACTOR * weights
        stored = precision or self.precision or "float32"
        packed = PACKED_INT4 if stored == "int4" else 0.0
        if stored == "float32" and self.generates and weights <= PREPACKED_MAX_BYTES:
            packed = 1.0
        cache = round(self.token_bytes * self.tokens * CACHE_MARGIN)
        return round(weights * (1 if once else 1 + packed)) + SLOT_BYTES + cache


def checkpoint_bytes(repository: Repository, files: Sequence[str]) -> int:
    """Return the size of safetensors ``files``; from config.json if the hub does not tell it."""
    sizes = [repository.size(file) for file in files if file.endswith(".safetensors")]
    if all(sizes):
        return sum(sizes)
    config = _config(repository)
    return 16 * parameters(config) // converted_bytes(config, 4, "float32")


def parameters(config: Mapping[str, Any]) -> int:
    """Count the weights in a transformer's matrices; 0 if ``config`` does not give their sizes."""
    config = text_config(config)
    number = partial(_number, config)
    width, heads = number("hidden_size", "n_embd"), number("num_attention_heads", default=1)
    head = number("head_dim", default=width // heads)
    attention = 2 * width * head * (heads + number("num_key_value_heads", default=heads))
    # Models that state their key-value heads also have a gate in the feed-forward block.
    products = 3 if "num_key_value_heads" in config else 2
    inner = number("moe_intermediate_size", "intermediate_size", default=4 * width)
    block = products * width * inner * number("num_experts", "num_local_experts", default=1)
    tables = 1 if config.get("tie_word_embeddings", True) else 2
    layers = number("num_hidden_layers", "n_layer")
    return tables * number("vocab_size") * width + layers * (attention + block)


def token_bytes(config: Mapping[str, Any]) -> int:
    """Return the size of the KV cache for one token; 0 if ``config`` does not give it."""
    config = text_config(config)
    number, kinds = partial(_number, config), config.get("layer_types")
    layers = number("num_hidden_layers", "n_layer") - number("num_kv_shared_layers")
    if isinstance(kinds, list):
        layers = sum("attention" in str(one) and "linear" not in str(one) for one in kinds[:layers])
    heads = number("num_attention_heads", default=1)
    head = number("head_dim", default=number("hidden_size", "n_embd") // heads)
    return 2 * 4 * max(0, layers) * number("num_key_value_heads", default=heads) * head


def _number(config: Mapping[str, Any], *names: str, default: int = 0) -> int:
    values = (config.get(name) for name in names)
    return next((one for one in values if isinstance(one, int) and 0 < one < 2**32), default)


def _config(repository: Repository) -> Mapping[str, Any]:
    if "config.json" in repository.files:
        with suppress(OSError, ValueError, RecursionError):  # whoever needs it reports that
            found = json.loads(repository.fetch("config.json").read_bytes())
            return found if isinstance(found, dict) else {}
    return {}


def _missing_bytes(repository: Repository, files: Sequence[str], size: int) -> int:
    """Return how much of ``files``, which have ``size`` bytes, the hub's cache lacks."""
    if repository.revision is None or not hub_spec(repository.spec):
        return 0
    from huggingface_hub import try_to_load_from_cache

    name, _, commit = repository.revision.rpartition("@")
    found = [try_to_load_from_cache(name, file, revision=commit) for file in files]
    paths = [Path(one) for one in found if isinstance(one, str)]
    return 0 if len(paths) == len(files) else max(0, size - sum(p.stat().st_size for p in paths))
