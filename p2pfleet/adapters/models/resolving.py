"""Turn what the user names as a model into a file on this machine."""

from __future__ import annotations

import os
import re
from pathlib import Path

from p2pfleet.adapters.models.layout import ModelSource, NotOnnx, choose_file
from p2pfleet.core.errors import usage_error
from p2pfleet.extras import require

_HUB_PREFIX = "hf:"
_LIKE_A_REPOSITORY = re.compile(r"\w[\w-]*/\w[\w.-]*(?<!\.onnx)")


def resolve_model(spec: str | os.PathLike[str], *, progress: bool = False) -> ModelSource:
    """Find a model's ONNX file, downloading it if necessary. Blocks.

    Args:
        spec: An ONNX file, a folder in the hub's layout, or ``"hf:org/name[@revision][/file]"``.
        progress: Show download progress on a terminal.

    Returns:
        The ONNX file and access to its companion files.

    Raises:
        P2pfleetError: The model does not exist, is ambiguous, is not in ONNX format, or cannot be
            downloaded.
    """
    text = os.fspath(spec)
    if text.startswith(_HUB_PREFIX):
        require("huggingface_hub", f"downloading {text}")
        from p2pfleet.adapters.models.hub import download

        return download(text, progress=progress)
    path = Path(os.path.expanduser(text)).absolute()
    try:
        path.stat()
        if path.is_dir():
            files = [
                file.relative_to(path).as_posix()
                for folder in (path, path / "onnx")
                if folder.is_dir()
                for file in folder.iterdir()
                if not file.name.startswith(".") and not file.is_dir()
            ]
            name = Path(os.path.abspath(path)).name
            return ModelSource(path / choose_file(files, text, text), name, path)
    except OSError as error:
        advice = "Check the path."
        if _LIKE_A_REPOSITORY.fullmatch(text):
            advice += f" For a model on the Hugging Face Hub, write {_HUB_PREFIX}{text}"
        raise usage_error(
            f"The model {text} cannot be read: {error.strerror or error}.", advice
        ) from error
    if path.suffix == ".safetensors":
        raise NotOnnx(f"{text} is not an ONNX file.", str(path.parent))
    return ModelSource(path, path.stem, path.parents[1] if path.parent.name == "onnx" else None)
