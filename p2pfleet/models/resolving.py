"""Turn what the user names as a model into a file on this machine."""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import unquote

from p2pfleet.core.errors import usage_error
from p2pfleet.extras import require
from p2pfleet.models.layout import ModelSource, NotOnnx, Repository, choose_file, refuse_gguf

_HUB_PREFIX = "hf:"
LIKE_A_REPOSITORY = re.compile(r"\w[\w-]*/\w[\w.-]*(?<!\.onnx)")
_HUB_HOST = r"(?i:(?:https?://)?(?:www\.)?(?:huggingface|hf)\.co)"
_HUB_PAGE = re.compile(
    r"((?:models/)?[^/]+(?:/[^/]+)??)(?:/(tree|blob|blame|raw|resolve|commits?)"
    r"(?:/(refs/(?:pr/\d+|convert/[\w.-]+)|[^/]+)(?:/(.*))?)?)?"
)
_SUBFOLDERS = re.compile(r"onnx|\d+_\w+")


class Folder:
    """A :class:`Repository` on this machine."""

    def __init__(self, spec: str, path: Path) -> None:
        self.spec, self.name, self._path = spec, Path(os.path.abspath(path)).name, path
        self.revision: str | None = None
        inner = (one for one in path.iterdir() if _SUBFOLDERS.fullmatch(one.name) and one.is_dir())
        self.files = [
            file.relative_to(path).as_posix()
            for folder in (path, *inner)
            for file in folder.iterdir()
            if not file.name.startswith(".") and not file.is_dir()
        ]

    def size(self, file: str) -> int:
        """Return the size of ``file`` in bytes."""
        return self.fetch(file).stat().st_size

    def fetch(self, file: str) -> Path:
        """Return the path of ``file``."""
        with _reading(str(self._path / file)):
            (self._path / file).stat()
        return self._path / file


def resolve_model(
    spec: str | os.PathLike[str],
    *,
    progress: bool = False,
    before: Callable[[Repository, str], None] = lambda repository, file: None,
) -> ModelSource:
    """Find a model's ONNX file, downloading it if necessary. Blocks.

    Args:
        spec: An ONNX file, a folder in the hub's layout, ``"hf:org/name[@revision][/file]"``, or
            the address of a model's page on the hub.
        progress: Show download progress on a terminal.
        before: Hears which ONNX file of the hub was chosen, before it is downloaded.

    Returns:
        The ONNX file and access to its companion files.

    Raises:
        NotOnnx: The model has safetensors weights instead.
        P2pfleetError: The model does not exist, is ambiguous, or cannot be downloaded.
    """
    text = os.fspath(spec)
    if on_hub := hub_spec(text):
        from p2pfleet.models.hub import download

        return download(on_hub, progress=progress, before=before)
    path = Path(os.path.expanduser(text)).absolute()
    with _reading(text):
        path.stat()
        if path.is_dir():
            folder = Folder(text, path)
            return ModelSource(path / choose_file(folder), folder.name, path, folder)
    refuse_gguf(text)
    if path.suffix == ".safetensors":
        raise NotOnnx(open_repository(text))
    return ModelSource(path, path.stem, path.parents[1] if path.parent.name == "onnx" else None)


def open_repository(spec: str | os.PathLike[str], *, progress: bool = False) -> Repository:
    """List the files of a model, named as for :func:`resolve_model`, without downloading any."""
    text = os.fspath(spec)
    if on_hub := hub_spec(text):
        from p2pfleet.models import hub

        return hub.open_repository(on_hub, progress=progress)
    path = Path(os.path.expanduser(text)).absolute()
    if path.is_file():
        refuse_gguf(text)
    if path.suffix == ".safetensors" and path.is_file():
        if not re.fullmatch(r"adapter_model|model(-\d+-of-\d+)?", path.stem):
            raise usage_error(
                f"{text} is not an ONNX file, and only model.safetensors is converted.",
                "Name a model's folder, as save_pretrained() writes it.",
            )
        text, path = str(path.parent), path.parent
    with _reading(text):
        return Folder(text, path)


def hub_spec(text: str) -> str | None:
    """Return ``text`` in the form ``hf:...`` if it names a model on the hub."""
    mirror = re.escape(os.environ.get("HF_ENDPOINT", "").rstrip("/")) or _HUB_HOST
    url = re.fullmatch(rf"(?:{_HUB_HOST}|{mirror})/([^?#]*?)/*(?:[?#].*)?", text.strip())
    if url and not os.path.exists(text):
        text = _HUB_PREFIX + url[1]  # the hub's module refuses a page that names no model
        if page := _HUB_PAGE.fullmatch(url[1]):
            repository, route, revision, file = page.groups()
            text = _HUB_PREFIX + repository + (f"@{revision}" if revision else "")
            # Any other file is only the page that was open, but a folder may hold another model.
            if file and (file.endswith(".onnx") or "/" in file or route == "tree"):
                text += f"/{unquote(file)}"
    if not text.startswith(_HUB_PREFIX):
        return None
    require("huggingface_hub", f"downloading {text}")
    return text


@contextmanager
def _reading(text: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = "Check the path."
        if LIKE_A_REPOSITORY.fullmatch(text):
            advice += f" For a model on the Hugging Face Hub, write {_HUB_PREFIX}{text}"
        raise usage_error(
            f"The model {text} cannot be read: {error.strerror or error}.", advice
        ) from error
