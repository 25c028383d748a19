"""Decide from a repository's configuration alone what it can be converted to, and from which files.

The libraries import and run whatever a configuration names, so everything but their own standard
classes is refused here, and only the files that are listed here reach the exporter. An ``auto_map``
is accepted if it is left from before transformers had the same classes; its code is not used.
"""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from p2pfleet.convert.architectures import (
    KINDS,
    RECOGNISER,
    SEEING_TYPES,
    SEQ2SEQ,
    TOKEN_CLASSIFIER,
    TOWERS,
    adapted_architecture,
    architecture,
    check_not_quantised,
    is_seq2seq,
    kinds_of,
    no_task,
    purpose,
    with_article,
)
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.models import NotOnnx, Repository
from p2pfleet.models.layout import (
    DEFAULT_FILES,
    RESTORE,
    SAFETENSORS,
    VOCABULARY,
    Unsupported,
    adapter_file,
    check_safetensors,
    has_safetensors,
    read_settings,
)
from p2pfleet.models.lora import NAME_BASE, Adapter
from p2pfleet.models.overlay import flattened
from p2pfleet.tasks.medium import PICTURE_ENCODER, SEEING_MODELS, TEXT_ENCODER

MODEL_TYPES = Path(__file__).with_name("model_types.txt")
"""The values of ``model_type`` that the pinned release of transformers knows."""
PROCESSOR_TEMPLATE = "chat_template.json"

_SETTINGS = re.compile(
    r"(config|config_sentence_transformers|modules|generation_config|(pre)?processor_config"
    r"|sentence_[\w-]+_config|tokenizer_config|special_tokens_map|added_tokens)\.json"
    r"|merges\.txt|chat_template\.jinja|\d+_\w+/(config\.json|model\.safetensors)"
)
_SHARD = re.compile(r"[\w-][\w.-]*\.safetensors")
_MODULE = re.compile(
    r"sentence_transformers(\.[a-z_]+)+\.(Transformer|Pooling|Dense|Normalize|LogitScore)"
)
_LIBRARY = re.compile(r"sentence_transformers\.")
_ACTIVATION = re.compile(r"torch\.nn\.modules\.(activation\.\w+|linear\.Identity)")
_OWN_CLASS = re.compile(
    r"(?:[\w./-]+--)?(?:(configuration|modeling)|tokenization|(?:image_)?processing"
    r"|feature_extraction)_(?:hf_)?(\w+?)(?:_fast)?\.(\w+?)"
    r"(?:Config|Model|LMHeadModel|For[A-Z]\w+|(?:Tokenizer|(?:Image)?Processor)(?:Fast)?"
    r"|FeatureExtractor)"
)
_OF_MODULES = re.compile(r"modules\.json|.*sentence_.*\.json|\d+_\w+/.*")


class Checkpoint:
    """A model with safetensors weights, and the first of the ``wanted`` kinds that it can be.

    If it is an encoder of both pictures and texts, ``tower`` returns the kind to take. For a
    language model, it tells whether the prompts have pictures; see ``Task.encoder``.

    Attributes:
        repository: Its files; for an adapter, also those of the base model.
        adapter: What must be merged into the weights.
        architecture: Its class in transformers, or the end of that name.
        kind: One of ``KINDS``.
        settings: The configuration and tokenizer files.
        assumes_pooling: It is a text encoder that does not state its pooling.
        has_auto_map: It names code of its own, and transformers' classes are used instead.
        has_towers: It encodes both pictures and texts.
        sees: It is a language model, and gets its encoder of pictures.
        has_new_head: An adapter replaces its classifier, and does not name the classes.

    Raises:
        P2pfleetError: It is none of them, or would run code of its own.
    """

    def __init__(
        self,
        repository: Repository,
        wanted: Sequence[str] = (),
        tower: Callable[[], str] | None = None,
    ) -> None:
        self.has_auto_map, self.kind = False, ""
        self.repository, self._wanted = flattened(repository), wanted
        with self._refusing():
            self.adapter = Adapter(repository) if adapter_file(repository.files) else None
            if self.adapter:
                self.repository = self.adapter.over_base()
            check_safetensors(self.repository)
            files = sorted(self.repository.files)
            self.settings = [f for f in files if _SETTINGS.fullmatch(f) or VOCABULARY.fullmatch(f)]
            kinds = self._kinds(self._read("config.json"))
            self._refuse_code()
        self.has_towers = kinds == TOWERS
        self.kind = next((kind for kind in wanted or kinds if kind in kinds), "")
        if not self.kind:
            raise self._wrong_kind(repository.spec, kinds[0])
        if self.has_towers and tower:
            self.kind = tower()
        self.sees = self.kind == "language model" and tower is not None and self._sees(tower())
        self.has_new_head = self.kind.endswith("classifier") and self._adapter_lacks_labels()
        states_pooling = self.has_towers or "modules.json" in files
        self.assumes_pooling = self.kind == "text encoder" and not states_pooling
        with self._refusing():
            self._check_files()
            is_chat = self.kind == "language model"
            if PROCESSOR_TEMPLATE in files and is_chat and not self._has_template():
                self.settings.append(PROCESSOR_TEMPLATE)

    def _wrong_kind(self, spec: str, kind: str) -> P2pfleetError:
        what = f"{with_article(kind)}, not a {' or '.join(self._wanted)}"
        other = f"Use it with {KINDS[kind].commands} instead. "
        if "speech recogniser" in self._wanted and purpose(self.architecture, {}) == RECOGNISER:
            what, other = f"{RECOGNISER}, but transcribe supports only Whisper", ""
        return usage_error(f"{spec} is {what}.", other + self.example())

    def example(self) -> str:
        """Return a sentence that names a model that works in its place."""
        return _example(self.repository, [self.kind] if self.kind else self._wanted)

    def processor_template(self) -> str:
        """Return the chat template of the model's processor, if its tokenizer has none."""
        if PROCESSOR_TEMPLATE not in self.settings:
            return ""
        with self._refusing():
            return str(self._read(PROCESSOR_TEMPLATE).get("chat_template") or "")

    def weights(self) -> list[str]:
        """Return the files of the weights, without those of an adapter."""
        single, index = SAFETENSORS
        if single in self.repository.files:
            return [single]
        with self._refusing():
            shards = sorted(set(map(str, self._read(index)["weight_map"].values())))
            for shard in shards:
                if not _SHARD.fullmatch(shard) or shard not in self.repository.files:
                    reason = f"{index} names {shard!r:.80}, which is not among its weights"
                    raise Unsupported(reason, RESTORE)
        return [index, *shards]

    def _sees(self, needed: str) -> bool:
        """Whether the prompts' pictures can be shown. Their paths may also be meant as texts."""
        is_able = can_see(self.repository)
        if needed == PICTURE_ENCODER and not is_able:
            raise usage_error(
                f"the input has pictures, but {self.repository.spec} cannot be shown any.",
                f"Use {SEEING_MODELS}.",
            )
        return is_able and needed != TEXT_ENCODER

    def _adapter_lacks_labels(self) -> bool:
        if self.adapter is None or "config.json" in self.adapter.repository.files:
            return False
        saved = self.adapter.config.get("modules_to_save")
        return bool(saved) or self.adapter.config.get("task_type") in ("SEQ_CLS", "TOKEN_CLS")

    def _has_template(self) -> bool:
        in_config = self._read("tokenizer_config.json").get("chat_template")
        return bool(in_config) or "chat_template.jinja" in self.settings

    def _kinds(self, config: Any) -> list[str]:
        self.architecture = published = architecture(config)
        if "config.json" not in self.settings:
            self._refuse_code()
            advice = "Name a model's folder, as save_pretrained() writes it."
            raise Unsupported("it has no config.json", advice)
        if "architecture" in config:
            return self._of_timm(config)
        takes_texts, steps = any(map(VOCABULARY.fullmatch, self.settings)), self._steps()
        if self.adapter:
            self.architecture = adapted_architecture(published, self.adapter.config, steps)
            if self.architecture != published and self.architecture.endswith("Classification"):
                self._drop_modules(self.adapter.repository.files)
        if config.get("model_type") not in MODEL_TYPES.read_text("utf-8").split():
            self._refuse_code()
            name = f"{config.get('model_type')!r:.80}"
            raise Unsupported(f"its model_type {name} is unknown to the converter's transformers")
        modules = [one["type"].rpartition(".")[2] for one in self._modules()]
        kinds = kinds_of(self.architecture, config, steps, modules, takes_texts)
        if kinds == TOWERS and all(_LIBRARY.match(one["type"]) for one in self._modules()):
            self._drop_modules(["config_sentence_transformers.json"])
        base = self.adapter.base if self.adapter else self.repository
        try:
            check_not_quantised(config, base.spec)
        except Unsupported as error:
            if base.spec == self.repository.spec:
                raise
            raise Unsupported(
                f"it is an adapter, and its base model {base.spec} cannot be used: {error.reason}",
                f"{NAME_BASE} to a 16-bit version of that model, if there is one.",
            ) from None
        return kinds

    def _of_timm(self, config: Any) -> list[str]:
        if self.adapter:
            raise Unsupported("adapters of timm's models are not merged", "Merge it with peft.")
        if not re.fullmatch(r"[\w.-]+", config["architecture"]):
            raise Unsupported(f"{config['architecture']!r:.80} is no architecture of timm")
        for name in config.get("model_args") or ():
            if re.search("path|cfg|pretrained|cache|file", name):
                raise Unsupported(f"model_args in config.json sets {name!r:.80}")
        return ["picture classifier", "picture encoder"][config.get("num_classes") == 0 :]

    def _steps(self) -> Any:
        """Return the settings of the processor for pictures or sound."""
        if steps := self._read("preprocessor_config.json"):
            return steps
        both = self._read("processor_config.json")
        of_pictures = "vision_config" in self._read("config.json") and both.get("image_processor")
        return both.get("feature_extractor") or of_pictures or {}

    def _modules(self) -> Any:
        return self._read("modules.json", list) if "modules.json" in self.settings else []

    def _drop_modules(self, kept: Collection[str]) -> None:
        self.settings = [f for f in self.settings if f in kept or not _OF_MODULES.fullmatch(f)]

    def _check_files(self) -> None:
        kind, config = self.kind, self._read("config.json")
        if kind == TOKEN_CLASSIFIER and self.has_new_head:
            advice = "Save the trained model's config.json, with id2label, beside the adapter."
            raise Unsupported("the adapter does not name the labels that it has learnt", advice)
        needs_steps = kind.startswith(("picture", "sound", "speech"))
        if needs_steps and not self._steps() and "architecture" not in config:
            raise Unsupported("it has no preprocessor_config.json", RESTORE)
        has_tokenizer = any(map(VOCABULARY.fullmatch, self.settings))
        if not has_tokenizer and not kind.startswith(("picture", "sound")):
            raise Unsupported("it has no tokenizer that transformers reads", RESTORE)
        if kind == "speech recogniser":
            rules = self._read("generation_config.json") or config
            if not rules.get(field := "no_timestamps_token_id"):
                advice = "Copy that file from its base model."
                raise Unsupported(f"its generation_config.json lacks {field}", advice)
        for module in self._modules():
            file = f"{module['path']}/{SAFETENSORS[0]}"
            if module["type"].endswith("Dense") and file not in self.settings:
                advice = "If you trust it, load it with sentence-transformers and save it again."
                raise Unsupported(f"it has no {file}, and a pickle is never loaded", advice)

    def _refuse_code(self) -> None:
        never = "p2pfleet never runs a model's own code. Export it yourself if you trust it."
        model_type = str(self._read("config.json").get("model_type"))
        for file in self.settings:
            if not re.search(r"config.*\.json", file):
                continue
            for key, value in _fields(self._read(file)):
                if key == "auto_map" and value:
                    self.has_auto_map = True
                    for name in _mapped_classes(file, value):
                        if not _is_library_class(name, model_type):
                            reason = (
                                f"auto_map in {file} names {name!r:.120}, which is its own code"
                            )
                            raise Unsupported(reason, never)
                if _names_code(key, value):
                    raise Unsupported(f"{key} in {file} names code outside the libraries", never)
        for module in self._modules():
            if not _MODULE.fullmatch(module["type"]):
                advice = "" if _LIBRARY.match(module["type"]) else never
                raise Unsupported(f"its module {module['type']!r:.120} is not supported", advice)
            is_first = module["type"].endswith("Transformer")
            if not re.fullmatch("" if is_first else r"\d+_\w+", module["path"]):
                raise Unsupported(f"modules.json has a module in {module['path']!r:.80}")

    def _read(self, file: str, kind: type = dict) -> Any:
        return read_settings(self.repository, file, kind)

    @contextmanager
    def _refusing(self) -> Iterator[None]:
        try:
            try:
                yield
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                reason = f"its configuration has a missing or invalid value ({error!r:.200})"
                raise Unsupported(reason, RESTORE) from error
        except Unsupported as error:
            raise usage_error(
                f"{self.repository.spec} cannot be converted: {error.reason}.",
                f"{error.advice} {self.example()}".strip(),
            ) from error


def can_see(repository: Repository) -> bool:
    """Whether it is a language model whose encoder of pictures can be converted."""
    with suppress(Unsupported):
        config = read_settings(repository, "config.json")
        return config.get("model_type") in SEEING_TYPES and "vision_config" in config
    return False


def check_published(repository: Repository, file: str, wanted: Sequence[str]) -> None:
    """Raise :class:`P2pfleetError` if the repository's ONNX ``file`` is of no ``wanted`` kind.

    Raises :class:`NotOnnx` if its weights must be converted instead.
    """
    files, reason, is_foreign = repository.files, "", False
    is_original = has_safetensors(repository) and file in DEFAULT_FILES
    is_converted = any(one.endswith("whisper.json") for one in files)
    if "speech recogniser" in wanted and not (is_converted or has_safetensors(repository)):
        reason = "transcribe takes only Whisper, and converts it from its safetensors weights"
    # Whatever cannot be converted may still have a usable export.
    with suppress(P2pfleetError, Unsupported, LookupError, TypeError):
        config = read_settings(repository, "config.json")
        if SEQ2SEQ in wanted and is_seq2seq(architecture(config), config):
            is_foreign = has_safetensors(repository)
            reason = (
                "" if "conversion.json" in files else no_task(architecture(config), config).reason
            )
        elif what := purpose(architecture(config), config):
            # An export of a model's encoder alone keeps the whole model's configuration.
            may_encode = not is_original or "modules.json" in files or what == RECOGNISER
            is_wanted = what in map(with_article, wanted)
            if not (is_wanted or (may_encode and "text encoder" in wanted)):
                reason = no_task(architecture(config), config).reason
        elif is_original and set(wanted[1:]) <= {SEQ2SEQ}:
            kind = Checkpoint(repository).kind
            reason = reason if kind in wanted else f"it is a {kind}, not a {wanted[0]}"
    if is_foreign:  # no other export has the form that volunteers run
        raise NotOnnx(repository)
    if reason:
        message = f"{repository.spec} cannot be used: {reason}."
        raise usage_error(message, _example(repository, wanted))


def _example(repository: Repository, wanted: Sequence[str]) -> str:
    """Name a model of a ``wanted`` kind, if possible for the medium of ``repository``."""
    medium: tuple[str, ...] = ("text", "language", "reranker")
    with suppress(Unsupported):
        if steps := read_settings(repository, "preprocessor_config.json"):
            medium = ("sound", "speech") if "sampling_rate" in steps else ("picture",)
        elif "image_processor" in read_settings(repository, "processor_config.json"):
            medium = ("picture",)
    kind = KINDS[min(wanted or KINDS, key=lambda one: not one.startswith(medium))]
    task = "here" if wanted else f"with {kind.commands}"
    return f"A model that works {task} is hf:{kind.example}."


def _names_code(key: str, value: object) -> bool:
    if "activation" in key:  # a name from a table, or the path of a class to import
        return isinstance(value, str) and "." in value and not _ACTIVATION.fullmatch(value)
    if key.endswith("_implementation"):  # "org/name" is a kernel on the hub
        return "/" in str(value)
    return key == "trust_remote_code" and bool(value)


def _mapped_classes(file: str, auto_map: Any) -> list[str]:
    """Return the classes in an ``auto_map``. transformers reads no tokenizer from config.json."""
    named = auto_map if isinstance(auto_map, dict) else {"": auto_map}
    used = [one for key, one in named.items() if (file, key) != ("config.json", "AutoTokenizer")]
    return [name for one in used for name in (one if isinstance(one, list) else [one]) if name]


def _is_library_class(name: str, model_type: str) -> bool:
    """Whether ``module.Class`` is named exactly as transformers names its own class.

    Code that computes something else keeps the ``model_type``, but renames the class or the module:
    ``modeling_bert.JinaBertModel``, ``modeling_qwen.Qwen2Model``. Tokenizers and processors may be
    those of another type. The exporter checks that the class exists and uses all weights.
    """

    def plain(text: str) -> str:
        return re.sub("[_-]", "", text.lower())

    if not (match := _OWN_CLASS.fullmatch(name)):
        return False
    types = [model_type] if match[1] else MODEL_TYPES.read_text("utf-8").split()
    module, family = plain(match[2]), plain(match[3])
    return family in map(plain, types) and module in (family, re.sub(r"v\d+$", "", family))


def _fields(content: dict[str, Any]) -> list[tuple[str, Any]]:
    """Return the fields of a JSON object and of the objects in it. Labels are not fields."""
    found = list(content.items())
    for key, value in found:
        if isinstance(value, dict) and key not in ("label2id", "prompts"):
            found += value.items()
    return found
