"""Read the configuration of a LoRA adapter, and find its base model."""

import os
import re
from typing import Any
from urllib.parse import quote

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models.layout import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    VOCABULARY,
    Repository,
    Unsupported,
    adapter_file,
    check_safetensors,
    has_safetensors,
    read_settings,
)
from p2pfleet.models.overlay import Overlay
from p2pfleet.models.resolving import open_repository

NAME_BASE = f"In a copy of the adapter, set base_model_name_or_path in {ADAPTER_CONFIG}"

_MERGE = "If peft can merge it, name the folder that merge_and_unload().save_pretrained() writes."
_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_FOR_MERGING = (
    "r", "lora_alpha", "rank_pattern", "alpha_pattern", "use_rslora", "use_dora", "lora_bias",
    "init_lora_weights", "modules_to_save", "ensure_weight_tying",
)  # fmt: skip
# They concern training or loading, or choose the layers, which the adapter's tensors name too.
_OTHER_FIELDS = (
    "peft_type", "peft_version", "task_type", "auto_mapping", "base_model_name_or_path", "revision",
    "inference_mode", "lora_dropout", "bias", "fan_in_fan_out", "target_modules", "exclude_modules",
    "layers_to_transform", "layers_pattern", "megatron_core", "qalora_group_size", "runtime_config",
    "eva_config", "loftq_config", "corda_config", "merge_weights", "modules_to_tie",
    "target_modules_to_tie",
)  # fmt: skip
_INITIALISATIONS = (True, False, "gaussian", "eva", "orthogonal", "mica", "nora", "pissa", "olora")
"""Others change the base model's weights in a way that depends on data or on chance."""
_TOKENIZER = ("tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "merges.txt")
_TEMPLATES = ("chat_template.jinja", "chat_template.json")


class Adapter:
    """The adapter in ``repository``. No weights are fetched.

    Attributes:
        base: The model that it changes; ``repository`` itself if the weights lie beside it.
        config: Its adapter_config.json.
        options: The fields that the merge depends on. No others reach peft.

    Raises:
        Unsupported: It cannot be merged, or names no usable base model.
        P2pfleetError: The hub does not deliver the base model.
    """

    def __init__(self, repository: Repository) -> None:
        self.repository = repository
        self.config = read_settings(repository, ADAPTER_CONFIG)
        _check(adapter_file(repository.files), self.config)
        self.options = {key: self.config[key] for key in _FOR_MERGING if self.config.get(key)}
        self.options["lora_alpha"] = self.config.get("lora_alpha", 8)
        self.base = self._base()

    def over_base(self) -> Repository:
        """Return the base's files, with the adapter's own settings and tokenizer in their place."""
        top, base = self.repository, self.base
        hidden: list[str] = []
        if any(map(VOCABULARY.fullmatch, top.files)) and _TOKENIZER[0] in top.files:
            hidden += [*_TOKENIZER, *filter(VOCABULARY.fullmatch, base.files)]
        if read_settings(top, _TOKENIZER[0]).get("chat_template") or {*_TEMPLATES} & {*top.files}:
            hidden += _TEMPLATES
        own = [one for one in top.files if "/" in one or ".safetensors" not in one]
        files = {one: (base, one) for one in base.files if one not in hidden}
        files |= {one: (top, one) for one in (*own, ADAPTER_WEIGHTS)}
        # Training on a quantised copy leaves that copy's configuration.
        if read_settings(top, "config.json").get("quantization_config") or any(
            map(read_settings(base, "config.json").get, ("quantization_config", "quantization"))
        ):
            files["config.json"] = base, "config.json"
        return Overlay(top, files)

    def _base(self) -> Repository:
        """Choose as transformers does: on the hub, the weights beside it may be merged already."""
        top, name = self.repository, str(self.config.get("base_model_name_or_path") or "")
        is_local, spec = top.revision is None, ""
        if _HUB_NAME.fullmatch(name) and not str(top.revision).startswith(f"{name}@"):
            revision = self.config.get("revision")
            spec = f"hf:{name}" + (f"@{quote(str(revision), safe='')}" if revision else "")
        if has_safetensors(top) and (is_local or not spec):
            return top
        if is_local and name:  # a stranger's adapter must not choose a folder to publish
            here = top.fetch(ADAPTER_CONFIG).parent
            paths = (os.path.abspath(os.path.expanduser(name)), here / name, here.parent / name)
            spec = next((str(one) for one in paths if os.path.isdir(one)), spec)
        advice = f"{NAME_BASE} to the base model's name on the hub or to its folder."
        about = f"it is an adapter, and its base model {name!r:.200}"
        if not name:
            raise Unsupported("it is an adapter that names no base model", advice)
        if not spec:
            missing = "no folder on this machine" if is_local else "no other model on the hub"
            raise Unsupported(f"{about} is {missing}", advice)
        try:
            base = open_repository(spec, progress=getattr(top, "progress", False))
            check_safetensors(base)
        except P2pfleetError as error:
            message = f"{top.spec} is an adapter, and needs its base model: {error.message}"
            where = f"That is base_model_name_or_path in {ADAPTER_CONFIG}."
            raise P2pfleetError(message, f"{where} {error.advice}", error.code) from error
        except Unsupported as error:
            raise Unsupported(f"{about} cannot be used: {error.reason}", advice) from None
        if adapter_file(base.files):
            raise Unsupported(f"{about} has an adapter too", _MERGE)
        return base


def _check(file: str, config: dict[str, Any]) -> None:
    if file.startswith("adapter_model") and not config:
        raise Unsupported(f"it has {file}, but no {ADAPTER_CONFIG}", "Restore that file.")
    if not file.startswith("adapter_model"):
        advice = "Merge it with the library that trained it."
        raise Unsupported(f"its adapter {file} is not in the format of peft", advice)
    if (kind := config.get("peft_type")) != "LORA":
        raise Unsupported(f"its adapter has the type {kind!s:.80}, and only LoRA is merged", _MERGE)
    if file != ADAPTER_WEIGHTS:
        raise Unsupported(
            f"its adapter {file} is a pickle, and loading one can run any code",
            f"If you trust it, load it with peft: save_pretrained() writes {ADAPTER_WEIGHTS}.",
        )
    for key, value in config.items():
        is_known = key in (*_FOR_MERGING, *_OTHER_FIELDS)
        if value and (
            value not in _INITIALISATIONS if key == "init_lora_weights" else not is_known
        ):
            reason = f"its adapter sets {key:.80} to {value!r:.80}, which is not supported"
            raise Unsupported(reason, _MERGE)
