"""Download a model from the Hugging Face Hub into the hub's own cache."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple
from urllib.parse import unquote

from huggingface_hub import constants, errors, hf_hub_download, model_info
from huggingface_hub.utils import validate_repo_id
from huggingface_hub.utils.tqdm import tqdm

from p2pfleet.adapters.models.layout import (
    DEFAULT_FILES,
    ModelSource,
    choose_file,
    listed,
    onnx_files,
)
from p2pfleet.adapters.models.reading import check_size, check_weights, read_file
from p2pfleet.adapters.models.side_files import is_inside, side_file_names
from p2pfleet.core.errors import P2pfleetError, usage_error

_SPEC = re.compile(r"hf:(?://)?([^/@]+/[^/@]+)(?:@([^/]+))?(?:/(.*))?")
_COMPANIONS = frozenset((
    "config.json", "config_sentence_transformers.json", "modules.json", "preprocessor_config.json",
    "processor_config.json", "sentence_bert_config.json", "special_tokens_map.json",
    "tokenizer.json", "tokenizer_config.json", "vocab.txt",
    "chat_template.jinja", "genai_config.json", "generation_config.json",
))  # fmt: skip
_MODULE_CONFIG = re.compile(r"\d+_\w+/config\.json")
_LISTING_TIMEOUT_S = 20


class _Reference(NamedTuple):
    """The parts of ``hf:org/name[@revision][/file]``; ``spec`` is that without the file."""

    spec: str
    repository: str
    revision: str
    file: str

    def source(self, snapshot: Path, file: str) -> ModelSource:
        return ModelSource(snapshot / file, self.repository.partition("/")[2], snapshot)


class _NoProgress(tqdm):  # type: ignore[misc]
    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options | {"disable": True})


def download(spec: str, *, progress: bool) -> ModelSource:
    """Fetch the ONNX file, its side files, and the configuration and tokenizer files.

    If the hub cannot be reached, an earlier download of the same revision is used.

    Raises:
        P2pfleetError: The model cannot be found or fetched.
    """
    reference = _parse(spec)
    try:
        return _fetch(reference, progress)
    except P2pfleetError:
        raise
    except Exception as error:  # the client also raises the errors of its HTTP and Xet libraries
        refusal = _refusal(reference, error)
        if refusal is not None:
            raise refusal from error
        cached = _from_cache(reference)
        if cached is not None:
            return cached
        reason = (str(error).strip() or type(error).__name__).splitlines()[0].rstrip(".")
        raise P2pfleetError(
            f"{spec} cannot be downloaded and is not in the cache {constants.HF_HUB_CACHE}: "
            f"{reason}.",
            "Unset HF_HUB_OFFLINE, or name a local folder."
            if constants.HF_HUB_OFFLINE
            else "Check the network connection and the free disk space, then try again.",
        ) from error


def _parse(spec: str) -> _Reference:
    match = _SPEC.fullmatch(spec)
    if match is not None:
        repository, revision, file = match[1], unquote(match[2] or "main"), match[3] or ""
        try:
            validate_repo_id(repository)
        except errors.HFValidationError:
            pass
        else:
            if is_inside(revision) and (not file or is_inside(file)):
                short = f"hf:{repository}" + (f"@{match[2]}" if match[2] else "")
                return _Reference(short, repository, revision, file)
    raise usage_error(
        f"{spec!r} does not name a model on the Hugging Face Hub.",
        "Write hf:org/name, hf:org/name/path/to/file.onnx or hf:org/name@revision.",
    )


def _fetch(reference: _Reference, progress: bool) -> ModelSource:
    info = model_info(
        reference.repository,
        revision=reference.revision,
        files_metadata=True,
        timeout=_LISTING_TIMEOUT_S,
    )
    sizes = {file.rfilename: file.size or 0 for file in info.siblings or ()}
    chosen = _choose(reference, sizes)

    def fetch(file: str, revision: str) -> Path:
        bar = None if progress else _NoProgress
        return Path(hf_hub_download(reference.repository, file, revision=revision, tqdm_class=bar))

    check_size(f"The model {reference.spec}/{chosen}", sizes[chosen])
    # Fetching by the revision's name records its commit in the cache, for use offline.
    onnx = fetch(chosen, reference.revision)
    snapshot = onnx.parents[chosen.count("/")]
    side_files = [file for file in _side_files(onnx, chosen) if file in sizes]
    check_weights(f"The model {reference.spec}/{chosen}", sum(sizes[file] for file in side_files))
    for file in (*_companions(sizes, chosen), *side_files):
        fetch(file, snapshot.name)
    return reference.source(snapshot, chosen)


def _choose(reference: _Reference, files: Collection[str]) -> str:
    if not reference.file:
        return choose_file(files, reference.spec, reference.repository)
    for name in (reference.file, f"onnx/{reference.file}"):
        if name in onnx_files(files):
            return name
    if not onnx_files(files):
        return choose_file(files, reference.spec, reference.repository)
    raise usage_error(
        f"{reference.spec} has no ONNX file {reference.file!r}.",
        f"Name one of: {listed(onnx_files(files))}.",
    )


def _side_files(onnx: Path, chosen: str) -> list[str]:
    folder = PurePosixPath(chosen).parent
    return [str(folder / name) for name in side_file_names(read_file(onnx)) if is_inside(name)]


def _companions(files: Collection[str], chosen: str) -> list[str]:
    folders = (PurePosixPath(), PurePosixPath(chosen).parent)
    return [
        file
        for file in sorted(files)
        if _MODULE_CONFIG.fullmatch(file)
        or (PurePosixPath(file).name in _COMPANIONS and PurePosixPath(file).parent in folders)
    ]


def _from_cache(reference: _Reference) -> ModelSource | None:
    """Find an earlier download. Other cached variants never stand in for the file asked for."""
    folder = Path(constants.HF_HUB_CACHE) / f"models--{reference.repository.replace('/', '--')}"
    try:
        commit = (folder / "refs" / reference.revision).read_text().strip()
    except OSError:
        commit = reference.revision
    snapshot = (folder / "snapshots" / commit).absolute()
    names = (reference.file, f"onnx/{reference.file}") if reference.file else DEFAULT_FILES
    for name in names:
        if (snapshot / name).is_file():
            complete = all(
                (snapshot / side).is_file() for side in _side_files(snapshot / name, name)
            )
            return reference.source(snapshot, name) if complete else None
    return None


def _refusal(reference: _Reference, error: Exception) -> P2pfleetError | None:
    """Translate a definite answer of the hub; ``None`` if it did not give one."""
    status = error.response.status_code if isinstance(error, errors.HfHubHTTPError) else None
    log_in = "log in with 'hf auth login' or set HF_TOKEN"
    if isinstance(error, errors.GatedRepoError):
        message = f"{reference.spec} is gated."
        advice = f"Accept its terms on its page on the Hugging Face Hub, then {log_in}."
    elif isinstance(error, errors.RevisionNotFoundError):
        message = f"hf:{reference.repository} has no revision {reference.revision!r}."
        advice = "Name a branch, a tag or a commit after the @."
    elif status in (401, 403, 404):
        message = f"{reference.spec} does not exist or is not accessible (HTTP {status})."
        advice = f"Check the spelling. For a private model, {log_in}."
    else:
        return None
    return usage_error(message, advice)
