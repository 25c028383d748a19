"""Tell from a model's configuration which kinds of model it can be, or why no task takes it."""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pfleet.models.layout import Unsupported


class Kind(NamedTuple):
    """The ``commands`` that take a kind of model, and an ``example`` on the hub."""

    commands: str
    example: str


TOKEN_CLASSIFIER = "token classifier"  # noqa: S105
KINDS = {
    "text encoder": Kind("embed", "sentence-transformers/all-MiniLM-L6-v2"),
    "text classifier": Kind(
        "classify or rerank", "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
    ),
    TOKEN_CLASSIFIER: Kind("entities", "dslim/bert-base-NER"),
    "reranker": Kind("rerank", "cross-encoder/ms-marco-MiniLM-L6-v2"),
    "picture classifier": Kind("classify or embed", "microsoft/resnet-50"),
    "picture encoder": Kind("embed", "google/siglip2-base-patch16-224"),
    "language model": Kind("generate", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    "encoder-decoder model": Kind("generate", "google-t5/t5-small"),
    "sound classifier": Kind("classify or embed", "MIT/ast-finetuned-audioset-10-10-0.4593"),
    "sound encoder": Kind("embed", "facebook/wav2vec2-base-960h"),
    "speech recogniser": Kind("transcribe", "openai/whisper-small"),
}
TOWERS = ["picture encoder", "text encoder"]
"""The kinds of a model like CLIP."""
SEEING_TYPES = ("idefics3", "smolvlm", "qwen3_5")
"""The language models whose encoder of pictures is converted."""
SEQ2SEQ = "encoder-decoder model"
_SEQ2SEQ_TYPES = ("t5", "mt5", "bart", "marian", "m2m_100")
RECOGNISER = "a speech recogniser"

_EXTRACTORS = (None, "Wav2Vec2FeatureExtractor", "ASTFeatureExtractor")
_OF_SOUND = ["sound classifier", "sound encoder"]
_BY_NAME = {
    "ForSequenceClassification": ["text classifier"],
    "ForTokenClassification": [TOKEN_CLASSIFIER],
    "ForImageClassification": ["picture classifier", "picture encoder"],
    "ForAudioClassification": _OF_SOUND,
    "WhisperForConditionalGeneration": ["speech recogniser"],
    "ForCausalLM": ["language model"],
    "LMHeadModel": ["language model"],
}
_WITHOUT_HEAD = ("Model", "ForMaskedLM", "ForPreTraining")
_PURPOSES = {
    "For(CTC|TDT|RNNT)$|ASR|Asr|Transcribe|Speech(2|To)Text|SpeechEncoderDecoder|GraniteSpeech"
    "|^(Moonshine|Canary)": RECOGNISER,
    "ForTokenClassification$": f"a {TOKEN_CLASSIFIER}",
    "ForQuestionAnswering$": "a model for question answering",
    "ObjectDetection$": "an object detector",
    "Segmentation$": "a model that segments pictures",
    "^VisionEncoderDecoder": "an encoder-decoder model that writes text for a picture",
}
_EXPORT = "Export it to ONNX yourself and run it with submit, or choose another model."


def with_article(kind: str) -> str:
    """Return one of ``KINDS`` after "a" or "an"."""
    return f"{'an' if kind[0] in 'aeiou' else 'a'} {kind}"


def architecture(config: Any) -> str:
    """Return the name of the model's class."""
    return str((config.get("architectures") or ["Model"])[0])


def adapted_architecture(name: str, adapter: Any, steps: Any) -> str:
    """Return the class on which an adapter was trained, or the end of its name.

    ``name`` is the class of the base model, which may have another head or none.
    """
    task, is_classifier = adapter.get("task_type"), name.endswith("Classification")
    if task == "SEQ_CLS" and not is_classifier:
        medium = "Audio" if "sampling_rate" in steps else "Image" if steps else "Sequence"
        return f"For{medium}Classification"
    if task == "FEATURE_EXTRACTION" and not is_classifier and not name.endswith("EncoderModel"):
        return "Model"
    others = {"TOKEN_CLS": "ForTokenClassification", "QUESTION_ANS": "ForQuestionAnswering"}
    stated = str((adapter.get("auto_mapping") or {}).get("base_model_class", ""))
    return others.get(task) or (stated if stated.endswith(("Classification", "Model")) else name)


def kinds_of(
    name: str, config: Any, steps: Any, modules: Sequence[str], takes_texts: bool
) -> list[str]:
    """Return what a model of transformers can be, first as it was published.

    Args:
        name: Its architecture.
        config: Its config.json.
        steps: The settings of its processor for pictures or sound.
        modules: The names of its modules in sentence-transformers.
        takes_texts: It has a tokenizer.

    Raises:
        Unsupported: No task takes it.
    """
    if str(config.get("model_type")).startswith("siglip2"):
        raise Unsupported(
            "it is a NaFlex model, whose pictures of varying size are not supported",
            "Choose a SigLIP 2 model whose name ends in a size.",
        )
    if config.get("model_type") in ("clip", "siglip") and name.endswith("Model"):
        if modules[1:]:
            raise Unsupported(f"its module {modules[1]:.80} is not supported after two towers")
        return TOWERS
    if not modules and (kind := _writing_kind(name, config)):
        return [kind]
    kinds = next((kinds for end, kinds in _BY_NAME.items() if name.endswith(end)), [])
    if modules and kinds != ["text classifier"] and not steps:
        kinds = ["reranker" if "LogitScore" in modules else "text encoder"]
    elif not kinds and name.endswith(_WITHOUT_HEAD) and not config.get("is_encoder_decoder"):
        kinds = ["picture encoder"] if steps else ["text encoder"]
    if kinds == ["language model"] and not modules and "vision_config" not in config:
        return kinds  # any processor is left from the multimodal model that it was taken from
    if "sampling_rate" in steps:
        kinds, extractor = _of_sound(name, kinds), steps.get("feature_extractor_type")
        if "sound encoder" in kinds and extractor not in _EXTRACTORS:
            if purpose(name, config):
                raise no_task(name, config)
            raise Unsupported(
                f"its {extractor:.80} is not supported; those of Wav2Vec2 and AST are"
            )
    elif (takes_texts and steps) or "vision_config" in config:  # it has both inputs
        kinds = []
    if not kinds:
        raise no_task(name, config)
    return kinds


def tower_config(config: Any, kind: str) -> dict[str, Any]:
    """Return the sizes of one of the ``TOWERS``. config.json leaves out transformers' defaults."""
    sizes, is_text = {"hidden_size": 768, "num_hidden_layers": 12}, kind == "text encoder"
    if is_text:
        is_clip = config["model_type"] == "clip"
        sizes |= {"hidden_size": 512, "vocab_size": 49_408} if is_clip else {"vocab_size": 32_000}
    stated = config.get("text_config" if is_text else "vision_config")
    return sizes | stated if isinstance(stated, dict) else sizes


def purpose(name: str, config: Any) -> str:
    """Say what a model is, if its name shows that most tasks cannot use it."""
    for pattern, what in _PURPOSES.items():
        if re.search(pattern, name):
            return what
    writes = re.search("(?<!Whisper)ForConditionalGeneration$|MTModel$", name)
    return f"an {SEQ2SEQ}" if writes and config.get("is_encoder_decoder") else ""


def is_seq2seq(name: str, config: Any) -> bool:
    """Whether it is an encoder-decoder model of a family that ``generate`` takes."""
    return purpose(name, config) == f"an {SEQ2SEQ}" and config.get("model_type") in _SEQ2SEQ_TYPES


def no_task(name: str, config: Any) -> Unsupported:
    """Return the refusal of an architecture."""
    what = purpose(name, config)
    if what == RECOGNISER:
        return Unsupported(f"it is {what} ({name:.80}), but transcribe supports only Whisper")
    if what == f"a {TOKEN_CLASSIFIER}":
        return Unsupported(
            f"it is {what} ({name:.80}). Only entities takes those, if their only input is text"
        )
    if what == f"an {SEQ2SEQ}":
        return Unsupported(
            f"it is {what} ({name:.80}). Only generate takes those: T5, BART, Marian and NLLB, "
            "with their safetensors weights"
        )
    start = f"it is {what}, and " if what else ""
    return Unsupported(f"{start}no task supports its architecture {name:.80}", _EXPORT)


def check_not_quantised(config: Any, spec: str) -> None:
    """Raise :class:`Unsupported` if the model ``spec`` has quantised weights."""
    fields = "quantization_config", "quantization", "compression_config"
    stated = (one.get(key) for one in (config, config.get("text_config") or {}) for key in fields)
    if (settings := next((one for one in stated if isinstance(one, dict)), None)) is None:
        return
    method = settings.get("quant_method") or ("MLX" if "quantization" in config else "")
    advice = "Name a version with 16-bit or 32-bit weights, if there is one."
    if config.get("model_type") == "gpt_oss":
        advice = "The original of gpt-oss is quantised too, so choose another model."
    elif re.fullmatch(r"hf:mistralai/Ministral-3-\d+B-Instruct-2512", spec):
        advice = f"Name its 16-bit version, {spec}-BF16."
    raise Unsupported("its weights are quantised" + (f" ({method:.40})" if method else ""), advice)


def _writing_kind(name: str, config: Any) -> str:
    """Return the kind of a model that writes text and has more than a decoder; else nothing."""
    if is_seq2seq(name, config):
        return SEQ2SEQ
    is_multimodal = _has_language_model(name, config) and not purpose(name, config)
    return "language model" if is_multimodal else ""


def _has_language_model(name: str, config: Any) -> bool:
    """Whether a multimodal model generates with a decoder-only model, which is converted alone."""
    # Earlier releases of transformers wrote the text model's settings at the top level.
    text = config.get("text_config", config if "vision_config" in config else None)
    return (
        text is not None
        and name.endswith(("ForConditionalGeneration", "ForCausalLM"))
        and not config.get("is_encoder_decoder")
        and not any(map(text.get, ("is_encoder_decoder", "add_cross_attention")))
    )


def _of_sound(name: str, kinds: list[str]) -> list[str]:
    """Return what a model with a sampling rate can be; ``kinds`` follow from its name alone."""
    if name.endswith(("ForSequenceClassification", "ForAudioClassification")):
        return _OF_SOUND
    if kinds == ["picture encoder"] or name.endswith("ForCTC"):
        return ["sound encoder"]
    return kinds if kinds == ["speech recogniser"] else []
