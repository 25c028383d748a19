"""Find the language model inside a transformers model that also takes pictures or sound.

``decoder_exporter.py`` imports this module in the converter's environment. Only the language model
is exported, but it is checked against the whole one, which may treat texts differently.
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import torch
import transformers


def read_config(source: Path) -> Any:
    """Return the configuration of the whole model in ``source``."""
    return transformers.AutoConfig.from_pretrained(source, trust_remote_code=False)


def is_multimodal(config: Any) -> bool:
    """Whether the language model is only a part of the model."""
    return isinstance(getattr(config, "text_config", None), transformers.PreTrainedConfig)


def text_config(config: Any) -> Any:
    """Return the language model's configuration, with the settings of the outer level."""
    if not is_multimodal(config):
        return config
    text = copy.deepcopy(config.text_config)
    text.architectures = [model_class(text).__name__]
    for key in ("eos_token_id", "tie_word_embeddings"):
        if getattr(config, key, None) is not None:
            setattr(text, key, getattr(config, key))
    return text


def model_class(config: Any) -> Any:
    """Return the class that generates text for ``config``. Raises ``LookupError``."""
    mappings = [transformers.MODEL_FOR_CAUSAL_LM_MAPPING]
    if is_multimodal(config):
        mappings.insert(0, transformers.MODEL_FOR_MULTIMODAL_LM_MAPPING)
    for mapping in mappings:
        if type(config) in mapping:
            return mapping[type(config)]
    if is_multimodal(config):
        raise LookupError(config.model_type)
    return _with_output_layer(transformers.MODEL_MAPPING[type(config)])


def _with_output_layer(decoder: Any) -> Any:
    """Complete a decoder that transformers has only as a part, such as that of Qwen3-VL."""

    class TextForCausalLM(transformers.LlamaForCausalLM):  # type: ignore[misc]
        def __init__(self, config: Any) -> None:
            transformers.PreTrainedModel.__init__(self, config)
            self.model = decoder(config)
            self.lm_head = torch.nn.Linear(config.hidden_size, config.vocab_size, bias=False)
            self.post_init()

    return TextForCausalLM


def without_weights(config: Any) -> Any:
    """Build the model of ``config`` with weights that have only a shape."""
    with torch.device("meta"):
        return model_class(config)._from_config(copy.deepcopy(config), attn_implementation="eager")


def language_model(whole: Any) -> Any:
    """Return a model of the decoder and the output layer of ``whole``, sharing their weights."""
    if not is_multimodal(whole.config):
        return whole
    model = without_weights(text_config(whole.config))
    parts = {type(one): one for one in whole.get_decoder().modules()}
    for name, part in list(model.named_children()):
        is_head = part is model.get_output_embeddings()
        setattr(model, name, whole.get_output_embeddings() if is_head else parts[type(part)])
    return model.eval()
