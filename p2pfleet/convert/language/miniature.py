"""Make a small copy of a language model from its configuration, and answer long prompts with it.

``decoder_exporter.py`` imports this module in the converter's environment, and ``long_probes.py``
reads what it writes. A large model would take many minutes for each such prompt. How it treats
length follows from its configuration, so the copy keeps that and gets small random weights.
"""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers

if TYPE_CHECKING:
    from p2pfleet.convert.language import text_model
else:
    from language import text_model

LENGTH_KEYS = (
    "attention_chunk_size", "attention_window_size", "floor_scale", "index_topk",
    "keep_window_size", "original_max_position_embeddings", "sliding_window", "window_size",
)  # fmt: skip
"""The settings of transformers that name a length at which a model changes its behaviour."""
LONGEST = 8192
"""Attention takes quadratic time, so the copy has this length in place of a greater one."""
ANSWER_TOKENS, BEYOND_TOKENS, VOCABULARY = 12, 300, 512
MOST_WEIGHTS = 10**8
SHORT = 32
"""The length that is probed if the configuration names none."""
_WIDTHS = ("intermediate_size", "intermediate_size_mlp", "ffn_dim", "ffn_hidden_size")
_LISTS = ("layer", "intermediate_size", "sparsity_pattern")
"""Parts of the names of the settings that may have a value for each layer."""


def write(config: Any, folder: Path) -> None:
    """Write the copy's checkpoint and its probes into ``folder``. Raises the library's errors."""
    config = copy.deepcopy(config)
    context = getattr(config, "max_position_embeddings", 0)
    stated = {min(one, LONGEST) for one in _lowered(vars(config), context)}
    _shrink(config)
    model = _random_model(config)
    model.save_pretrained(folder)
    text_model.read_config(folder)  # which validates it
    probed, context = sorted(stated) or [SHORT], context if context > 0 else LONGEST
    probes = [probe for length in probed for probe in _probes(model, length, context)]
    (folder / "probes.json").write_text(json.dumps(probes), "utf-8")


def lengths(config: Any) -> list[int]:
    """Return the lengths at which the model changes its behaviour."""
    return _lowered(copy.deepcopy(vars(config)), getattr(config, "max_position_embeddings", 0))


def _lowered(settings: dict[str, Any], context: int) -> list[int]:
    """Return the lengths below ``context`` in nested ``settings``, and cut them to ``LONGEST``."""
    found = []
    for key, value in settings.items():
        if isinstance(value, dict):
            found += _lowered(value, context)
        elif key in LENGTH_KEYS and isinstance(value, int) and 0 < value < context - ANSWER_TOKENS:
            found.append(value)
            settings[key] = min(value, LONGEST)
    return found


def _keep_few_layers(config: Any) -> list[int]:
    """Keep the first layers, up to one of each type, and one of each that reuses their keys."""
    settings, layers = vars(config), config.num_hidden_layers
    listed = [
        key
        for key, value in settings.items()
        if isinstance(value, list) and len(value) == layers and any(one in key for one in _LISTS)
    ]
    kinds = [settings[key] for key in listed if "layer" in key]
    kinds = [one for one in kinds if one != list(range(layers))]
    types = [repr([one[at] for one in kinds]) for at in range(layers)]
    own = layers - (settings.get("num_kv_shared_layers") or 0)
    kept = list(range(min(own, max(1, *map(types.index, types)) + 1)))
    if sharing := sorted({types[at]: at for at in range(own, layers)}.values()):
        config.num_kv_shared_layers = len(sharing)
    kept += sharing
    config.num_hidden_layers = len(kept)
    for key in listed:
        settings[key] = [settings[key][at] for at in kept]
    return kept


def _shrink(config: Any) -> None:
    """Leave few layers, with one attention head of the real size."""
    changes = {int(at): one for at, one in config.to_dict().get("per_layer_config", {}).items()}
    config.per_layer_config = None
    kept = _keep_few_layers(config)
    head = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    config.hidden_size, config.num_attention_heads, config.vocab_size = head, 1, VOCABULARY
    for settings in (vars(config), *changes.values()):
        for key, value in settings.items():
            if isinstance(value, int) and key.endswith(_WIDTHS):
                settings[key] = min(value, head)
            elif isinstance(value, list) and key.endswith(_WIDTHS):
                settings[key] = [min(one, head) for one in value]
            elif value and key.startswith("vocab_size"):
                settings[key] = VOCABULARY
            elif value is not None and key.endswith(("num_key_value_heads", "_token_id")):
                settings[key] = 1
    if changes:
        config.per_layer_config = {new: changes.get(old, {}) for new, old in enumerate(kept)}


def _random_model(config: Any) -> Any:
    # The fast attention needs less memory, but leaves out the capping of scores.
    capped = getattr(config, "attn_logit_softcapping", None)
    options = {"dtype": torch.float32, "attn_implementation": "eager" if capped else None}
    shape = text_model.without_weights(config)
    if shape.num_parameters() > MOST_WEIGHTS:
        raise ValueError(f"the small copy would have {shape.num_parameters():,} weights")
    torch.manual_seed(0)
    model = type(shape)._from_config(config, **options).eval()
    for weight in model.parameters():
        if weight.ndim > 1:  # with the library's small weights, attention would ignore positions
            weight.normal_(0, 1.5 / weight.shape[-1] ** 0.5)
    for part in model.modules():  # Gemma 4 learns this scale; without it, rounding errors explode
        if getattr(part, "scaling", None) == 1 and hasattr(getattr(part, "q_norm", None), "weight"):
            part.q_norm.weight.mul_(2 / len(part.q_norm.weight) ** 0.5)
    model.generation_config = transformers.GenerationConfig(pad_token_id=1)
    return model


def _probes(model: Any, length: int, context: int) -> list[dict[str, Any]]:
    """Answer a prompt whose answer crosses ``length``, and one that is over a chunk beyond it."""
    sizes = (
        max(1, length - ANSWER_TOKENS // 2),
        min(length + BEYOND_TOKENS, context - ANSWER_TOKENS),
    )
    text, probes = torch.randint(2, VOCABULARY, (1, max(sizes))), []
    for ids in (text[:, :size] for size in sizes):
        options = {"max_new_tokens": ANSWER_TOKENS, "output_logits": True}
        found = model.generate(
            ids, attention_mask=torch.ones_like(ids), return_dict_in_generate=True, **options
        )
        answer, logits = found.sequences[0, ids.shape[1] :], torch.cat(found.logits)
        probes.append(
            {"prompt": ids[0].tolist(), "answer": answer.tolist(), "logits": logits.tolist()}
        )
    return probes
