"""The layout of a model repository: which file is the model, and where its companions are."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.system.console import quote

DEFAULT_FILES = ("onnx/model.onnx", "model.onnx")
SAFETENSORS = ("model.safetensors", "model.safetensors.index.json")
OTHER_FORMATS = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".keras", ".gguf")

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
        earlier: An earlier release's conversion, which that release's unfinished jobs need.
    """

    onnx: Path
    name: str
    root: Path | None = None
    repository: Repository | None = field(default=None, compare=False)
    earlier: ModelSource | None = field(default=None, compare=False)

    def file(self, relative: str) -> Path | None:
        """Find a companion file beside the ONNX file, or else in the model's top folder.

        Args:
            relative: A path such as ``"tokenizer.json"`` or ``"1_Pooling/config.json"``.

        Returns:
            The file, or ``None`` if there is none or ``relative`` leaves the folder.
        """
        if Path(relative).anchor or ".." in Path(relative).parts:
            return None
        paths = (folder / relative for folder in (self.onnx.parent, self.root) if folder)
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


class NotOnnx(P2pfleetError):
    """The model in ``repository`` has safetensors weights, which must be converted first."""

    def __init__(self, repository: Repository) -> None:
        super().__init__(
            f"{repository.spec} is not in ONNX format.",
            f"Convert it, then name the new folder as the model: p2pfleet convert "
            f"{quote(repository.spec)} {quote(repository.name + '-onnx')}",
            ExitCode.USAGE,
        )
        self.repository = repository


def choose_file(repository: Repository) -> str:
    """Pick the ONNX file among the files of a repository.

    Raises:
        NotOnnx: There is none to pick, but there are safetensors weights.
        P2pfleetError: There is no ONNX file, or there are several and none has a default name.
    """
    files, spec = repository.files, repository.spec
    for name in DEFAULT_FILES:
        if name in files:
            return name
    choices = onnx_files(files)
    if len(choices) == 1:
        return choices[0]
    if choices and not any(name in files for name in SAFETENSORS):
        raise usage_error(
            f"{spec} has {len(choices)} ONNX files: {listed(choices)}.",
            f"Name one, as in {quote(spec.rstrip('/') + '/' + choices[0])}",
        )
    check_safetensors(repository)
    raise NotOnnx(repository)


def check_safetensors(repository: Repository) -> None:
    """Raise :class:`P2pfleetError` unless the repository has weights that can be converted."""
    if any(name in repository.files for name in SAFETENSORS):
        return
    if weights := sorted(name for name in repository.files if name.endswith(OTHER_FORMATS)):
        raise usage_error(
            f"{repository.spec} has its weights in {listed(weights[:3])}. Only model.safetensors "
            "is converted, because loading a pickle can run any code.",
            "Name a copy or a revision that has that file. If you trust the model, load it with "
            "its own library and write a folder with save_pretrained().",
        )
    raise usage_error(
        f"{repository.spec} has no ONNX file and no model.safetensors.",
        f"Name an ONNX file, or a folder that holds {' or '.join(DEFAULT_FILES)}.",
    )


def onnx_files(files: Collection[str]) -> list[str]:
    """Return the ONNX files among ``files``, sorted."""
    return sorted(name for name in files if name.lower().endswith(".onnx"))


def listed(names: list[str]) -> str:
    """Join file names for a message."""
    more = len(names) - _SHOWN_CHOICES
    return ", ".join(names[:_SHOWN_CHOICES]) + (f" and {more} more" if more > 0 else "")
