"""The layout of a model repository: which file is the model, and where its companions are."""

import json
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.system.console import quote

DEFAULT_FILES = ("onnx/model.onnx", "model.onnx")
SAFETENSORS = ("model.safetensors", "model.safetensors.index.json")
ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
CLIP_FOLDER = "0_CLIPModel/"
VOCABULARY = re.compile(r"tokenizer\.json|vocab\.(txt|json)|[\w.]+\.model|(source|target)\.spm")
MAX_CONFIG_BYTES = 16 * 2**20
RESTORE = "Restore the file from the model's repository."
FOR_GGUF = "Name the model that it was made from, which its model card gives as the base model."

# Those of peft, MLX and AdapterHub.
_ADAPTERS = (
    ADAPTER_WEIGHTS, "adapter_model.bin", "adapters.safetensors", "adapter.safetensors",
    "pytorch_adapter.bin",
)  # fmt: skip
_FORMATS = {
    r"\.gguf$": "GGUF, the format of llama.cpp",
    r"ggml[^/]*\.bin$": "GGML, the format of whisper.cpp",
    r"(pytorch_model[^/]*\.bin|\.pth?|\.ckpt|\.pkl)$": "a pickle; loading one can run any code",
    r"\.nemo$": "the format of NeMo",
    r"\.safetensors$": "safetensors under another name or in a subfolder",
    r"(?<!training_args)\.(bin|h5|keras|msgpack|tflite)$": "another library's format",
}
_SHOWN_CHOICES = 30


@dataclass(frozen=True)
class ModelSource:
    """A model on this machine.

    Attributes:
        onnx: The absolute path of the ONNX file. Do not resolve it: in the hub's cache it is a
            symbolic link, and the side files are beside the link.
        name: A short name, suitable for a job.
        root: The top folder of the model, if it is not the folder of the ONNX file.
        repository: The files that it was chosen from, unless it was named by its path.
        has_new_head: It is a classifier whose adapter does not name the classes that it learnt.
        label_layer: For the picture encoder of a model like CLIP: given texts, returns the matrix
            that turns a picture's unit vector into their logits, and the bias if each is scored
            by itself.
        settings: The folder of its original, for the files that an export lacks.
    """

    onnx: Path
    name: str
    root: Path | None = None
    repository: Repository | None = field(default=None, compare=False)
    has_new_head: bool = field(default=False, compare=False)
    label_layer: Callable[[Sequence[str]], tuple[Any, float | None]] | None = field(
        default=None, compare=False
    )
    settings: Path | None = None

    def file(self, relative: str) -> Path | None:
        """Find a companion file beside the ONNX file, or else in the model's top folder.

        Args:
            relative: A path such as ``"tokenizer.json"`` or ``"1_Pooling/config.json"``.

        Returns:
            The file, or ``None`` if there is none or ``relative`` leaves the folder.
        """
        if Path(relative).anchor or ".." in Path(relative).parts:
            return None
        folders = filter(None, (self.onnx.parent, self.root, self.settings))
        paths = (folder / relative for folder in folders)
        return next((path for path in paths if path.is_file()), None)


class Repository(Protocol):
    """The files of a published model, in a folder or on the hub.

    Attributes:
        spec: The repository as the user named it.
        name: A short name, suitable for a job.
        revision: Identifies the content, if that cannot change.
    """

    spec: str
    name: str
    revision: str | None

    @property
    def files(self) -> Collection[str]:
        """Relative paths with forward slashes."""

    def size(self, file: str) -> int:
        """Return the size of ``file`` in bytes, or 0 if it is not known."""

    def fetch(self, file: str) -> Path:
        """Return ``file`` on this machine, or raise :class:`P2pfleetError`."""


class Unsupported(Exception):
    """A model cannot be converted. The ``reason`` is a clause, and ``advice`` has sentences."""

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(reason)
        self.reason, self.advice = reason, advice


class NotOnnx(P2pfleetError):
    """The model in ``repository`` must be converted first, if that is possible."""

    def __init__(self, repository: Repository) -> None:
        spec, files = repository.spec, repository.files
        message = f"{spec} is not in ONNX format."
        advice = (
            f"Convert it, then name the new folder as the model: p2pfleet convert "
            f"{quote(spec)} {quote(repository.name + '-onnx')}"
        )
        if adapter_file(files):
            message = f"{spec} has an adapter, which must be merged into its base model."
        elif CLIP_FOLDER + SAFETENSORS[0] not in files:
            try:
                check_safetensors(repository)
            except Unsupported as error:
                message, advice = f"{spec} cannot be used: {error.reason}.", error.advice
        super().__init__(message, advice, ExitCode.USAGE)
        self.repository = repository


def choose_file(repository: Repository) -> str:
    """Pick the ONNX file among the files of a repository.

    Raises:
        NotOnnx: There is none to pick, or an adapter that the file may lack.
        P2pfleetError: There are several and none has a default name.
    """
    files, spec = repository.files, repository.spec
    if adapter_file(files):
        raise NotOnnx(repository)
    for name in DEFAULT_FILES:
        if name in files:
            return name
    choices = onnx_files(files)
    if len(choices) == 1:
        return choices[0]
    if choices and not has_safetensors(repository):
        raise usage_error(
            f"{spec} has {len(choices)} ONNX files: {listed(choices)}.",
            f"Name one, as in {quote(spec.rstrip('/') + '/' + choices[0])}",
        )
    raise NotOnnx(repository)


def has_safetensors(repository: Repository) -> bool:
    """Whether the repository has a whole model's weights in the form that is converted."""
    return any(name in repository.files for name in SAFETENSORS)


def adapter_file(files: Collection[str]) -> str:
    """Return the weights of an adapter among ``files``, or an empty string."""
    return next((name for name in _ADAPTERS if name in files), "")


def check_safetensors(repository: Repository) -> None:
    """Raise :class:`Unsupported` unless the repository has weights that can be converted."""
    if has_safetensors(repository):
        return
    advice = (
        "Name a copy or a revision that has that file. If you trust the model and transformers "
        "loads it, write such a folder with save_pretrained()."
    )
    for pattern, form in _FORMATS.items():
        if weights := sorted(name for name in repository.files if re.search(pattern, name)):
            raise Unsupported(
                f"its weights are in {weights[0]} ({form}), and not in model.safetensors",
                FOR_GGUF if form.startswith("GG") else advice,
            )
    if onnx_files(repository.files):
        raise Unsupported("it has only ONNX weights", "Give it to a task or to submit as it is.")
    if ADAPTER_CONFIG in repository.files:
        raise Unsupported(f"it has {ADAPTER_CONFIG}, but no {ADAPTER_WEIGHTS}", RESTORE)
    raise Unsupported(
        "it has no ONNX file and no model.safetensors",
        f"Name an ONNX file, or a folder that holds {' or '.join(DEFAULT_FILES)}.",
    )


def read_settings(repository: Repository, file: str, kind: type = dict) -> Any:
    """Return a JSON file, or an empty ``kind`` if there is none. Raises :class:`Unsupported`."""
    if file not in repository.files:
        return kind()
    path = repository.fetch(file)
    try:
        with path.open("rb") as opened:
            content = json.loads(opened.read(MAX_CONFIG_BYTES))
    except (OSError, ValueError, RecursionError) as error:
        raise Unsupported(f"{file} cannot be read as JSON: {error}", RESTORE) from error
    if not isinstance(content, kind):
        raise Unsupported(f"{file} has the wrong kind of content", RESTORE)
    return content


def refuse_gguf(spec: str) -> None:
    """Raise :class:`P2pfleetError` if ``spec`` names a GGUF file."""
    if spec.lower().endswith(".gguf"):
        raise usage_error(f"{spec} is in GGUF, which p2pfleet does not read.", FOR_GGUF)


def onnx_files(files: Collection[str]) -> list[str]:
    """Return the ONNX files among ``files``, sorted."""
    return sorted(name for name in files if name.lower().endswith(".onnx"))


def listed(names: list[str]) -> str:
    """Join file names for a message."""
    more = len(names) - _SHOWN_CHOICES
    return ", ".join(names[:_SHOWN_CHOICES]) + (f" and {more} more" if more > 0 else "")
