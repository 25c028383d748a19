"""Compare the generation settings that a model publishes with what the job does."""

from collections.abc import Collection, Mapping
from typing import Any

from p2pfleet.core.errors import option
from p2pfleet.models import ModelSource
from p2pfleet.tasks.generate.requests import checked_stops
from p2pfleet.tasks.generate.seq2seq import APPLIED, is_seq2seq
from p2pfleet.tasks.model_config import interpreting, read_json

# The fields of transformers' GenerationConfig, each with the value that turns it off.
_ALWAYS = {
    "bad_words_ids": [], "begin_suppress_tokens": [], "constraints": [], "dola_layers": [],
    "encoder_no_repeat_ngram_size": 0, "encoder_repetition_penalty": 1,
    "exponential_decay_length_penalty": [], "force_words_ids": [], "forced_bos_token_id": None,
    "forced_decoder_ids": [], "forced_eos_token_id": None, "guidance_scale": 1, "max_time": None,
    "min_length": 0, "min_new_tokens": 0, "no_repeat_ngram_size": 0, "num_beam_groups": 1,
    "num_beams": 1, "penalty_alpha": 0, "remove_invalid_values": False, "repetition_penalty": 1,
    "sequence_bias": [], "suppress_tokens": [], "token_healing": False, "watermarking_config": {},
}  # fmt: skip
_IN_SAMPLING = {
    "epsilon_cutoff": 0, "eta_cutoff": 0, "min_p": 0, "top_h": 1, "top_k": 0, "typical_p": 1,
}  # fmt: skip
_BY_OPTION = {
    "temperature": "temperature", "top_p": "top_p", "max_new_tokens": "max_tokens",
    "max_length": "max_tokens", "num_return_sequences": "n",
}  # fmt: skip
_USED = ("do_sample", "eos_token_id", "stop_strings")
_NO_EFFECT = (
    # only with beams
    "diversity_penalty", "early_stopping", "length_penalty", "low_memory", "renormalize_logits",
    # only on speed
    "assistant_confidence_threshold", "assistant_early_exit", "assistant_ensemble_weight",
    "assistant_lookbehind", "cache_config", "cache_implementation", "compile_config",
    "continuous_batching_config", "disable_compile", "is_assistant", "max_cache_len",
    "max_matching_ngram_size", "num_assistant_tokens", "num_assistant_tokens_schedule",
    "past_present_share_buffer", "prefill_chunk_size", "prompt_lookup_num_tokens",
    "speculation_type", "target_lookbehind", "use_cache", "use_mtp",
    # only on other outputs, on padding, or without a prompt
    "bos_token_id", "decoder_start_token_id", "output_attentions", "output_hidden_states",
    "output_logits", "output_scores", "pad_token_id", "return_dict_in_generate",
    "transformers_version",
)  # fmt: skip


class ModelSettings:
    """The model's generation_config.json; without one, the same fields of its other files.

    Attributes:
        stop: The model's own stop strings.
    """

    def __init__(self, model: ModelSource) -> None:
        self._file = "generation_config.json"
        fields = read_json(model, self._file)
        with interpreting(model, "the configuration"):
            if not fields and (fields := read_json(model, "genai_config.json").get("search", {})):
                self._file = "genai_config.json"
                fields.pop("max_length", None)  # the builder writes the context there
            elif not fields:
                self._file, known = "config.json", {*_ALWAYS, *_IN_SAMPLING, *_BY_OPTION, *_USED}
                fields = {k: v for k, v in read_json(model, self._file).items() if k in known}
            self._fields = {k: v for k, v in fields.items() if v is not None and k[:1] != "_"}
            if is_seq2seq(model):
                words = [one for one in self._fields.get("bad_words_ids", ()) if len(one) != 1]
                self._fields = {k: v for k, v in self._fields.items() if k not in APPLIED}
                self._fields["bad_words_ids"] = words
        subject = f"stop_strings in {self._file} of {model.name}"
        self.stop = checked_stops(self._fields.get("stop_strings", ()), subject)

    def warnings(self, sampled: bool) -> list[str]:
        """Name the settings that would change the text. With ``sampled``, the job samples."""
        off = _ALWAYS | _IN_SAMPLING if sampled else _ALWAYS
        lost = [key for key in off if self._fields.get(key, off[key]) != off[key]]
        if not lost:
            return []
        return [
            f"these settings in the model's {self._file} are not supported, so answers can differ "
            f"from those of its own library: {_shown(self._fields, lost)}."
        ]

    def notes(self, given: Collection[str]) -> list[str]:
        """Name the defaults that the options ``given`` do not replace, and unknown fields."""
        fields, found = dict(self._fields), []
        if fields.get("do_sample"):
            fields.setdefault("temperature", 1)
        idle = {"num_return_sequences": 1, "top_p": 1}
        lost = [
            key for key, name in _BY_OPTION.items()
            if name not in given and fields.get(key, idle.get(key)) != idle.get(key)
            and (fields.get("do_sample") or key not in ("temperature", "top_p"))
        ]  # fmt: skip
        if lost:
            options = ", ".join(dict.fromkeys(option(_BY_OPTION[key]) for key in lost))
            found.append(
                f"these defaults in the model's {self._file} are not applied: "
                f"{_shown(fields, lost)}; to use them, give {options}"
            )
        known = {*_ALWAYS, *_IN_SAMPLING, *_BY_OPTION, *_USED, *_NO_EFFECT}
        if unknown := [key for key in fields if key not in known]:
            found.append(
                f"these unknown fields of the model's {self._file} are ignored: "
                f"{_shown(fields, unknown[:10])}"
            )
        return found


def _shown(fields: Mapping[str, Any], keys: Collection[str]) -> str:
    return ", ".join(f"{key!r:.40} = {fields[key]!r:.40}" for key in keys)
