"""Read how a model's own libraries tokenise its texts."""

from functools import partial
from typing import Any

from p2pfleet.core.errors import option, usage_error
from p2pfleet.models import ModelSource
from p2pfleet.models.cache import cached
from p2pfleet.models.layout import listed
from p2pfleet.tasks.model_config import check_fields, interpreting, read_json
from p2pfleet.tasks.sentence_modules import MODEL_CONFIG, Module, read_modules

GENERIC_TOKENIZERS = ("PreTrainedTokenizerFast", "TokenizersBackend")
"""These classes take ``tokenizer.json`` as it is. Others apply ``tokenizer_config.json`` to it."""

_WORDPIECE = ("bert", "distilbert", "electra", "mobilebert")
_TOKEN_FLAGS = ("single_word", "lstrip", "rstrip", "normalized")
_BERT_OPTIONS = {
    "do_lower_case": "lowercase", "strip_accents": "strip_accents",
    "tokenize_chinese_chars": "handle_chinese_chars",
}  # fmt: skip
# In the order in which sentence-transformers looks for them.
_FAMILIES = ("bert", "roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet")
_UNSET: tuple[Any, ...] = (None, {})
_TRANSFORMER_FIELDS: dict[str, tuple[Any, ...] | None] = {
    "max_seq_length": None,
    "do_lower_case": None,
    "transformer_task": ("feature-extraction", "sequence-classification"),
    "module_output_name": ("token_embeddings", "scores"),
    "modality_config": tuple(
        {"text": {"method": "forward", "method_output_name": name}}
        for name in ("last_hidden_state", "logits")
    ),
    # These do not change what encode and predict return.
    **dict.fromkeys(("unpad_inputs", "query_length", "document_length", "backend")),
    **dict.fromkeys(("processing_kwargs", "query_expansion", "tokenizer_name_or_path"), _UNSET),
    **dict.fromkeys(("model_args", "tokenizer_args", "config_args"), _UNSET),
    **dict.fromkeys(("model_kwargs", "processor_kwargs", "config_kwargs"), _UNSET),
}
_LOGITS = {"method": "forward", "method_output_name": "logits"}
_FOR_CHAT: dict[str, tuple[Any, ...]] = {
    "transformer_task": ("text-generation", "sequence-classification"),
    "module_output_name": ("causal_logits", "scores"),
    "modality_config": tuple(
        {"text": _LOGITS, "message": {**_LOGITS, "format": form}} for form in ("flat", "structured")
    ),
    "processing_kwargs": (*_UNSET, {"chat_template": {"add_generation_prompt": True}}),
}


def transformer_config(source: ModelSource, *, chat: bool = False) -> dict[str, Any]:
    """Return ``sentence_bert_config.json``. An unsupported field is a :class:`P2pfleetError`.

    With ``chat``, it may be that of a reranker that takes messages.
    """
    first = next(iter(read_modules(source)), Module("Transformer", ""))
    for family in _FAMILIES:
        file = f"sentence_{family}_config.json"
        for name in (first.file(file), file):
            if config := read_json(source, name):
                for value in config.values():
                    if isinstance(value, dict):
                        value.pop("trust_remote_code", None)  # as sentence-transformers does
                is_chat = chat and config.get("modality_config") in _FOR_CHAT["modality_config"]
                known = {**_TRANSFORMER_FIELDS, **_FOR_CHAT} if is_chat else _TRANSFORMER_FIELDS
                check_fields(source, name, config, known)
                return dict(config)
    return {}


def default_prompt(source: ModelSource) -> str:
    """Return the prompt that sentence-transformers puts before each text by default."""
    return named_prompt(source, None, [])


def named_prompt(source: ModelSource, name: str | None, notes: list[str]) -> str:
    """Return the model's prompt ``name``. For ``None``, return its default and add a note.

    Raises:
        P2pfleetError: The model has no such prompt.
    """
    config = read_json(source, MODEL_CONFIG)
    with interpreting(source, MODEL_CONFIG):
        prompts = {key: str(text or "") for key, text in (config.get("prompts") or {}).items()}
        default = config.get("default_prompt_name")
        # sentence-transformers adds these two to every encoder, as empty prompts.
        known = {"query": "", "document": ""} | prompts
        usual = known[default] if default else ""
    shown = listed([f"{key!r:.40} ({text!r:.60})" for key, text in prompts.items() if text])
    if name is None:
        if shown:
            applied = f"its default, {default!r:.40}," if usual else "none"
            notes.append(
                f"{source.name} has the prompts {shown}; {applied} is applied. Choose one with "
                f"{option('prompt_name')}."
            )
        return usual
    # An empty stand-in would silently embed without the prompt that the model was trained for.
    if name not in prompts or not shown:
        raise usage_error(
            f"{source.name} has no prompt {name!r:.80} in {MODEL_CONFIG}.",
            f"Choose one of {listed([f'{key!r:.40}' for key in prompts])}."
            if shown
            else f"It names none: omit {option('prompt_name')}. If its model card asks for a "
            f"prefix, give that to embed with {option('prefix')}.",
        )
    return prompts[name]


def tokenizer_spec(source: ModelSource, config: Any, settings: Any, lower: bool) -> dict[str, Any]:
    """Return ``tokenizer.json`` with the changes that the libraries make when they load it.

    Args:
        source: The model.
        config: Its ``config.json``.
        settings: Its ``tokenizer_config.json``.
        lower: Whether ``sentence_bert_config.json`` asks for lower case.
    """
    files = map(source.file, ("tokenizer.json", "vocab.txt"))
    read = partial(_read_spec, source, config, settings, lower)
    return cached("tokenizer file", (config, settings, lower), read, files)


def _read_spec(source: ModelSource, config: Any, settings: Any, lower: bool) -> dict[str, Any]:
    spec = dict(read_json(source, "tokenizer.json") or _wordpiece(source, config, settings))
    normalizer, splitter = spec.get("normalizer") or {}, spec.get("pre_tokenizer") or {}
    if settings.get("tokenizer_class") not in GENERIC_TOKENIZERS:
        if normalizer.get("type") == "BertNormalizer":
            normalizer |= {
                to: settings[key] for key, to in _BERT_OPTIONS.items() if key in settings
            }
        if splitter.get("type") == "ByteLevel" and settings.get("add_prefix_space") is not None:
            splitter["add_prefix_space"] = settings["add_prefix_space"]
    added = spec["added_tokens"] = spec.get("added_tokens") or []
    known = {one["content"] for one in added}
    for number, one in (settings.get("added_tokens_decoder") or {}).items():
        if one["content"] not in known:
            flags = {flag: bool(one.get(flag)) for flag in (*_TOKEN_FLAGS, "special")}
            added.append({"id": int(number), "content": one["content"], **flags})
    if lower:
        steps = [{"type": "Lowercase"}, *filter(None, [normalizer])]
        spec["normalizer"] = {"type": "Sequence", "normalizers": steps}
    return spec


def _wordpiece(source: ModelSource, config: Any, settings: Any) -> dict[str, Any]:
    """Describe the tokenizer of a BERT model that has only ``vocab.txt``, as older ones do."""
    path = source.file("vocab.txt")
    is_bert = config.get("model_type") in _WORDPIECE and settings.get("tokenizer_class") in (
        None, *(f"{name}Tokenizer{fast}" for fast in ("", "Fast")
                for name in ("Bert", "DistilBert", "Electra", "MobileBert")),
    )  # fmt: skip
    if path is None or not is_bert:
        raise usage_error(
            f"{source.name} has no tokenizer.json.",
            "Put the model's tokenizer.json beside the ONNX file; in transformers, "
            "tokenizer.save_pretrained(folder) writes it.",
        )
    words = path.read_text("utf-8").removesuffix("\n").split("\n")
    vocabulary = {word: number for number, word in enumerate(words)}
    flags = dict.fromkeys(_TOKEN_FLAGS, False)
    return {
        "version": "1.0",
        "added_tokens": [
            {"id": vocabulary[word], "content": word, "special": True, **flags}
            for word in ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
        ],
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": settings.get("tokenize_chinese_chars", True),
            "strip_accents": settings.get("strip_accents"),
            "lowercase": settings.get("do_lower_case", True),
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {
            "type": "BertProcessing",
            "cls": ["[CLS]", vocabulary["[CLS]"]],
            "sep": ["[SEP]", vocabulary["[SEP]"]],
        },
        "decoder": None,
        "model": {
            "type": "WordPiece",
            "unk_token": "[UNK]",
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
            "vocab": vocabulary,
        },
    }
