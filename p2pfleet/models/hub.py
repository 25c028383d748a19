"""Download a model from the Hugging Face Hub into the hub's own cache."""

import json
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from huggingface_hub import constants, errors, get_hf_file_metadata, hf_hub_url
from huggingface_hub.utils import (
    build_hf_headers,
    hf_raise_for_status,
    http_backoff,
    validate_repo_id,
)

from p2pfleet import system
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.durable_file import replace_file
from p2pfleet.models.cache import cached
from p2pfleet.models.cached_files import side_files_of
from p2pfleet.models.hub_client import download_file, use_our_roots
from p2pfleet.models.hub_errors import InvalidListing, outage, refusal
from p2pfleet.models.layout import ModelSource, choose_file, listed, onnx_files, refuse_gguf
from p2pfleet.models.reading import check_size, check_weights
from p2pfleet.models.side_files import is_inside

_SPEC = re.compile(
    r"hf:/*(?:models/)?([^/@]+(?:/[^/@]+)?)"
    r"(?:@(refs/(?:pr/\d+|convert/[\w.-]+)|[^/]+))?(?:/(.*?))?/*"
)
_NO_MODEL = re.compile(r"hf:/*(dataset|space|bucket|kernel|collection|paper|doc)s(?:/.*)?")
_COMMIT = re.compile(r"[0-9a-f]{40}")
_COMPANIONS = frozenset((
    "config.json", "config_sentence_transformers.json", "modules.json", "preprocessor_config.json",
    "processor_config.json", "sentence_bert_config.json", "special_tokens_map.json",
    "tokenizer.json", "tokenizer_config.json", "vocab.txt",
    "chat_template.jinja", "genai_config.json", "generation_config.json", "conversion.json",
    "labels.txt", "whisper.json", "vad.onnx",
))  # fmt: skip
_MODULE_FILE = re.compile(
    r"\d+_\w+/config\.json|\d+_Dense/model\.safetensors|(\d+_\w+/)?sentence_[\w-]+_config\.json"
)
_LISTING_TIMEOUT_S = 20
_TOO_MANY_REQUESTS = 429


class _Reference(NamedTuple):
    """The parts of ``hf:org/name[@revision][/file]``; ``spec`` is that without the file."""

    spec: str
    repository: str
    revision: str
    file: str


class HubRepository:
    """One commit of a model on the hub: a :class:`Repository` that downloads what is asked for.

    The list of its files is kept beside the hub's cache. Without that list, a file that was never
    downloaded could not be told from a setting that the model does not have.
    """

    def __init__(self, reference: _Reference, progress: bool) -> None:
        self.spec = reference.spec
        self._reference, self.progress = reference, progress
        self._outage: Exception | None = None
        if system.owns_process:
            use_our_roots()
        name = quote(f"{reference.repository}@{reference.revision}", safe="")
        record = Path(constants.HF_ASSETS_CACHE, "p2pfleet", f"{name}.json")

        def ask() -> Any:
            listing = _listing(reference)
            with suppress(OSError, P2pfleetError):  # the cache may be read-only
                record.parent.mkdir(parents=True, exist_ok=True)
                replace_file(record, json.dumps(listing).encode())
            return listing

        try:
            # A branch is looked up once, so all calls of a local client use the same commit.
            listing = cached("listing", (constants.ENDPOINT, record), ask, room=64)
        except Exception as error:  # the client also raises the errors of its HTTP library
            self._outage = error
            if refused := refusal(reference.repository, reference.revision, error):
                raise refused from error
            try:
                listing = json.loads(record.read_bytes())
            except OSError, ValueError:
                raise self._unavailable("the list of its files", error) from error
        self._id, self._commit, self.files = listing
        self.name: str = self._id.rpartition("/")[2]
        self.revision: str | None = f"{self._id}@{self._commit}"

    def size(self, file: str) -> int:
        """Return the size of ``file`` in bytes, or 0 if the hub does not tell it."""
        if self.files[file] is None and self._outage is None:
            with suppress(Exception):  # fetch() reports the trouble
                url = hf_hub_url(self._id, file, revision=self._commit)
                self.files[file] = get_hf_file_metadata(url, timeout=_LISTING_TIMEOUT_S).size
        return int(self.files[file] or 0)

    def fetch(self, file: str) -> Path:
        """Return ``file`` in the cache, downloading it if necessary."""
        try:
            path = download_file(
                self._id,
                file,
                revision=self._commit,
                local_files_only=self._outage is not None,
                progress=self.progress,
            )
        except Exception as error:  # the client also raises its HTTP and Xet libraries' errors
            cause = self._outage or error
            refused = refusal(self._reference.repository, self._reference.revision, cause)
            raise refused or self._unavailable(file, cause) from error
        return Path(path).absolute()

    def _unavailable(self, what: str, error: Exception) -> P2pfleetError:
        reason, remedy = outage(error)
        return P2pfleetError(
            f"{self.spec} cannot be downloaded, and {what} is not in the cache "
            f"{constants.HF_HUB_CACHE}: {reason}.",
            f"If you have all of the model's files, name their folder as the model. {remedy}",
        )


def download(
    spec: str,
    *,
    progress: bool,
    before: Callable[[HubRepository, str], None] = lambda repository, file: None,
) -> ModelSource:
    """Fetch the ONNX file, its side files, and the configuration and tokenizer files.

    If the hub cannot be reached, an earlier and complete download of the same revision is used.

    Raises:
        NotOnnx: The model has safetensors weights instead.
        P2pfleetError: The model cannot be found or fetched.
    """
    reference = _parse(spec)
    repository = HubRepository(reference, progress)
    chosen = _choose(reference, repository)
    what = f"The model {reference.spec}/{chosen}"
    check_size(what, repository.files[chosen] or 0)
    before(repository, chosen)
    onnx = repository.fetch(chosen)
    side_files = [file for file in _side_files(onnx, chosen) if file in repository.files]
    check_weights(what, sum(repository.files[file] or 0 for file in side_files))
    for file in (*_companions(repository.files, chosen), *side_files):
        repository.fetch(file)
    return ModelSource(onnx, repository.name, onnx.parents[chosen.count("/")], repository)


def sentence_settings(name: str) -> Path:
    """Fetch what a model has for sentence-transformers, and return its folder.

    Raises:
        P2pfleetError: It has no such settings, or cannot be fetched.
    """
    repository = open_repository(f"hf:{name}", progress=False)
    if "modules.json" not in repository.files:
        raise usage_error(f"{name} has no modules.json.", "Use a sentence-transformers model.")
    for file in repository.files:
        if _MODULE_FILE.fullmatch(file) or file == "config_sentence_transformers.json":
            repository.fetch(file)
    return repository.fetch("modules.json").parent


def open_repository(spec: str, *, progress: bool) -> HubRepository:
    """List the repository that ``spec`` names. Raises :class:`P2pfleetError`."""
    reference = _parse(spec)
    if reference.file:
        raise usage_error(f"{spec} names a file.", f"Name the model as {reference.spec}")
    return HubRepository(reference, progress)


def _parse(spec: str) -> _Reference:
    if other := _NO_MODEL.fullmatch(spec):
        raise usage_error(
            f"{spec} names a {other[1]} on the Hugging Face Hub, not a model.", "Write hf:org/name."
        )
    match = _SPEC.fullmatch(spec)
    if match is not None:
        repository, revision, file = match[1], unquote(match[2] or "main"), match[3] or ""
        refuse_gguf(file)
        with suppress(errors.HFValidationError):
            validate_repo_id(repository)
            if is_inside(revision) and (not file or is_inside(file)):
                short = f"hf:{repository}" + (f"@{match[2]}" if match[2] else "")
                return _Reference(short, repository, revision, file)
    raise usage_error(
        f"{spec!r} does not name a model on the Hugging Face Hub.",
        "Write hf:org/name, hf:org/name/path/to/file.onnx or hf:org/name@revision.",
    )


def _listing(reference: _Reference) -> tuple[str, str, dict[str, int | None]]:
    """Return the repository's full name, the revision's commit, and the size of each file."""
    # model_info() sends the same request, but does not wait out a rate limit.
    response = http_backoff(
        "GET",
        f"{constants.ENDPOINT}/api/models/{reference.repository}/revision/"
        + quote(reference.revision, safe=""),
        params={"blobs": True},
        headers=build_hf_headers(),
        timeout=_LISTING_TIMEOUT_S,
        retry_on_exceptions=(),
        retry_on_status_codes=_TOO_MANY_REQUESTS,
    )
    hf_raise_for_status(response)
    try:
        info = response.json()
        validate_repo_id(info["id"])
        if not _COMMIT.fullmatch(info["sha"]):
            raise InvalidListing
        sizes = {file["rfilename"]: file.get("size") for file in info["siblings"]}
    except (LookupError, TypeError, ValueError) as error:
        raise InvalidListing from error
    return info["id"], info["sha"], {file: size for file, size in sizes.items() if is_inside(file)}


def _choose(reference: _Reference, repository: HubRepository) -> str:
    choices = onnx_files(repository.files)
    if not reference.file:
        return choose_file(repository)
    for name in (reference.file, f"onnx/{reference.file}", f"{reference.file}/model.onnx"):
        if name in choices:
            return name
    raise usage_error(
        f"{reference.spec} has no ONNX file {reference.file!r}.",
        f"Name one of: {listed(choices)}." if choices else f"Name the model as {reference.spec}",
    )


def _side_files(onnx: Path, chosen: str) -> list[str]:
    folder = PurePosixPath(chosen).parent
    return [str(folder / name) for name in side_files_of(onnx)]


def _companions(files: Collection[str], chosen: str) -> list[str]:
    folders = (PurePosixPath(), PurePosixPath(chosen).parent)
    return [
        file
        for file in sorted(files)
        if _MODULE_FILE.fullmatch(file)
        or (PurePosixPath(file).name in _COMPANIONS and PurePosixPath(file).parent in folders)
    ]
