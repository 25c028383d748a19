"""The layout of a model repository: which file is the model, and where its companions are."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error

DEFAULT_FILES = ("onnx/model.onnx", "model.onnx")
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
    """

    onnx: Path
    name: str
    root: Path | None = None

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


def choose_file(files: Collection[str], spec: str, exportable: str) -> str:
    """Pick the ONNX file among the files of a repository.

    Args:
        files: Relative paths with forward slashes.
        spec: The repository as the user named it.
        exportable: The repository as an exporter takes it.

    Raises:
        P2pfleetError: There is no ONNX file, or there are several and none has a default name.
    """
    for name in DEFAULT_FILES:
        if name in files:
            return name
    choices = onnx_files(files)
    if len(choices) == 1:
        return choices[0]
    if choices:
        raise usage_error(
            f"{spec} has {len(choices)} ONNX files: {listed(choices)}.",
            f"Name one, as in {shlex.quote(spec.rstrip('/') + '/' + choices[0])}",
        )
    weights = sorted(name for name in files if name.endswith(OTHER_FORMATS))
    if weights:
        raise NotOnnx(f"{spec} has no ONNX file, only {listed(weights[:3])}.", exportable)
    raise usage_error(
        f"{spec} has no ONNX file.",
        f"Name an ONNX file, or a folder that holds {' or '.join(DEFAULT_FILES)}.",
    )


class NotOnnx(P2pfleetError):
    """The weights have another format. The advice is the command that exports ``exportable``."""

    def __init__(self, message: str, exportable: str, task: str = "") -> None:
        command = f"optimum-cli export onnx --model {shlex.quote(exportable)}"
        # The exporter can look the task up only for a model on the hub.
        if task or Path(exportable).is_dir():
            command += f" --task {task or 'TASK'}"
        super().__init__(
            message,
            f"Export it with: {command} exported (from the package optimum-onnx). Then use the "
            "folder 'exported' as the model.",
            ExitCode.USAGE,
        )
        self.exportable = exportable


def onnx_files(files: Collection[str]) -> list[str]:
    """Return the ONNX files among ``files``, sorted."""
    return sorted(name for name in files if name.lower().endswith(".onnx"))


def listed(names: list[str]) -> str:
    """Join file names for a message."""
    more = len(names) - _SHOWN_CHOICES
    return ", ".join(names[:_SHOWN_CHOICES]) + (f" and {more} more" if more > 0 else "")
