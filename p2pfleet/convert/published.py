"""Check a published ONNX file against the safetensors weights beside it, as a conversion is."""

import hashlib
import json
import shutil
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Literal

from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.convert.environment import DOWNLOAD_MB, Converter
from p2pfleet.convert.precision import warn_of_loss
from p2pfleet.core.errors import ExitCode, P2pfleetError, option, usage_error, uses_keywords
from p2pfleet.durable_file import replace_file
from p2pfleet.extras import need
from p2pfleet.models import ModelSource, Repository
from p2pfleet.models.layout import ADAPTER_WEIGHTS, adapter_file, has_safetensors
from p2pfleet.system.console import quote
from p2pfleet.system.files import cache_folder

VERSION = 1
"""Raise this when earlier verdicts must not be used again."""
UNASKED_BYTES = 2 * 10**9
"""Larger weights are downloaded and loaded for the check only if the user has agreed."""

_QUANTISING = ("Quantize", "Integer", "QLinear", "QAttention", "QGemm", "NBits", "Bnb4")
_GIVE_ORIGINAL = "To get a checked model, give the one that it was exported from, as hf:ORG/NAME"
_BESIDE_ADAPTER = (
    "it may lack the adapter that lies beside it. To merge that, name the model without the file"
)

RunLibrary = Callable[..., None]
"""``run_exporter`` of the module ``checked_export``."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of the check: ``model_check`` in ``--json``.

    Attributes:
        status: ``lossy`` is a quantised file, and a ``failed`` one is not used.
        message: Says so to the user.
        distances: The relative difference from the library for each probe.
        loss: In their place, that of a quantised language model, as in conversion.json.
    """

    status: Literal["passed", "lossy", "failed", "unchecked"]
    message: str
    distances: dict[str, float] = field(default_factory=dict)
    loss: dict[str, float] | None = None


class _Unchecked(Exception):
    """There is nothing to compare with; the message says why, and how to get the check."""


def report_own_export(model: ModelSource, spec: str, converter: Converter) -> None:
    """Say that a file on this machine, which no checked conversion wrote, is used as it is."""
    reason = f"a faulty export would go unnoticed. {_GIVE_ORIGINAL}"
    if model.file(ADAPTER_WEIGHTS):
        reason = _BESIDE_ADAPTER
    message = f"{spec} was not checked against its library: {reason}."
    converter.record("model_check", asdict(Verdict("unchecked", message)))
    converter.note(message)


def is_usable(
    model: ModelSource,
    repository: Repository,
    kinds: Sequence[str],
    converter: Converter,
    run_library: RunLibrary,
    tower: Callable[[], str] | None = None,
) -> bool:
    """Check ``model`` once if that is possible, and report the verdict. Blocks.

    Returns:
        ``False`` if it fails, so that its repository's weights must be converted instead.

    Raises:
        P2pfleetError: It fails, and the weights cannot be trusted to give the right results either.
    """
    file = model.onnx.relative_to(model.root or model.onnx.parent).as_posix()
    name = f"{file} of {repository.spec}"
    try:
        if adapter_file(repository.files):
            raise _Unchecked(_BESIDE_ADAPTER)
        if not has_safetensors(repository):
            raise _Unchecked(
                f"the repository has no safetensors weights to compare with. {_GIVE_ORIGINAL}"
            )
        if str(PurePosixPath(file).parent) not in (".", "onnx"):
            raise _Unchecked("its folder may hold another model than the repository's weights")
        checkpoint = Checkpoint(repository, kinds, tower)
        verdict = _cached(model, file, checkpoint, bool(kinds), converter, run_library)
    except (_Unchecked, P2pfleetError, OSError) as error:
        verdict = Verdict("unchecked", _reason(error))
    if verdict.status == "failed" and checkpoint.has_auto_map:
        raise usage_error(
            f"{name} differs from transformers: {verdict.message}. Either may be wrong, because "
            "the model names code of its own (auto_map).",
            f"To use the file unchecked, name it as the model: {quote(model.onnx)}",
        )
    message = {
        "passed": f"{name} agrees with its library on {len(verdict.distances)} probes.",
        "lossy": f"{name} is quantised: {verdict.message}.",
        "failed": f"{name} fails the check against its library: {verdict.message}. Its "
        "safetensors weights are converted instead.",
        "unchecked": f"{name} was not checked against its library: {verdict.message}.",
    }[verdict.status]
    converter.record("model_check", asdict(replace(verdict, message=message)))
    if verdict.status != "passed":
        converter.note(message)
    if verdict.loss:
        warn_of_loss(verdict.loss, "int8", converter)
    return verdict.status != "failed"


def _cached(
    model: ModelSource,
    file: str,
    checkpoint: Checkpoint,
    for_task: bool,
    converter: Converter,
    run_library: RunLibrary,
) -> Verdict:
    """Return the verdict of an earlier check, or check the file. Its message is only the reason."""
    repository = checkpoint.repository
    # The task's own refusal of a file whose pooling is unknown names the options that help.
    must_run = for_task and not checkpoint.assumes_pooling
    about = f"{VERSION} {checkpoint.kind} {must_run} {_state(repository)} {file}"
    path = cache_folder() / "checked" / f"{hashlib.sha256(about.encode()).hexdigest()[:16]}.json"

    def earlier() -> Verdict | None:
        try:
            verdict = Verdict(**json.loads(path.read_bytes()))
        except OSError, TypeError, ValueError:
            return None
        return None if verdict.status == "unchecked" and converter.agreed else verdict

    if verdict := earlier():
        return verdict
    need("models")
    python = _prepare(checkpoint, converter)
    with converter.locked(path):
        if verdict := earlier():
            return verdict
        work = path.with_suffix(".part")
        shutil.rmtree(work, ignore_errors=True)
        try:
            verdict = _check(model, checkpoint, must_run, converter, run_library, python, work)
        finally:
            shutil.rmtree(work, ignore_errors=True)
        replace_file(path, json.dumps(asdict(verdict)).encode())
    return verdict


def _prepare(checkpoint: Checkpoint, converter: Converter) -> Path:
    """Get the converter and the weights, as far as the user has agreed. Return its interpreter."""
    repository = checkpoint.repository
    size = sum(map(repository.size, checkpoint.weights()))
    weights = f"{size / 1e6:,.0f} MB of weights" if size else "the weights"
    cost = f"{'downloads' if repository.revision else 'loads'} {weights}"

    def agrees(_: str) -> bool:
        if not converter.agreed:
            raise _Unchecked(
                f"the converter is not installed. The check installs it ({DOWNLOAD_MB} MB) and "
                f"{cost}; to get it, add {_agreement()}"
            )
        return True

    if size > UNASKED_BYTES and not converter.agreed:
        raise _Unchecked(f"the check needs the converter and {cost}; to get it, add {_agreement()}")
    python = replace(converter, agrees=agrees).python(repository.spec)
    for file in (*checkpoint.settings, *checkpoint.weights()):
        converter.status(f"checking the ONNX file of {repository.spec}, once; this {cost}")
        repository.fetch(file)
    return python


def _check(
    model: ModelSource,
    checkpoint: Checkpoint,
    must_run: bool,
    converter: Converter,
    run_library: RunLibrary,
    python: Path,
    work: Path,
) -> Verdict:
    from p2pfleet.convert.proof import Mismatch, loss_of, prove

    step, probes = "comparing the ONNX file with its own library", work / "probes.json"
    quiet = replace(converter, status=lambda _: converter.status(step))
    lossy = _is_quantised(model.onnx)
    # A language model's loss is measured on a text that is recorded for a lower precision.
    by_text = lossy and checkpoint.kind == "language model"
    precision = "int8" if by_text else "float32"
    try:
        run_library(checkpoint, quiet, python, work, record_only=True, precision=precision)
    except P2pfleetError as error:
        return Verdict("unchecked", f"{_reason(error)}. To try again, add {_agreement()}")
    try:
        distances = prove(model, probes, lossy, quiet.status)
        if by_text:
            loss = loss_of(model, probes)
            note = (
                f"it predicts {loss['same_next_token']:.0%} of a test text's tokens as its library"
            )
            return Verdict("lossy", f"{note} does", loss=loss)
    except Mismatch as mismatch:
        return Verdict("failed", str(mismatch))
    except P2pfleetError as error:
        if error.code != ExitCode.USAGE:
            raise
        return Verdict("failed" if must_run else "unchecked", _reason(error))
    worst = max(distances, key=distances.__getitem__)
    note = f"its results differ from its library's by up to {distances[worst]:.1%}, for {worst}"
    return Verdict("lossy", note, distances) if lossy else Verdict("passed", "", distances)


def _is_quantised(path: Path) -> bool:
    """Whether the file has weights or activations of fewer than 32 bits."""
    import onnx
    from google.protobuf.message import DecodeError

    try:
        graphs = [onnx.load(path, format="protobuf", load_external_data=False).graph]
    except DecodeError:
        return False
    for graph in graphs:
        if any(tensor.data_type == onnx.TensorProto.FLOAT16 for tensor in graph.initializer):
            return True
        for node in graph.node:
            if any(word.lower() in node.op_type.lower() for word in _QUANTISING):
                return True
            graphs += [one.g for one in node.attribute if one.HasField("g")]
    return False


def _state(repository: Repository) -> str:
    """Identify the repository's content: by its commit, or a folder by its files' attributes."""
    if repository.revision:
        return repository.revision
    paths = map(repository.fetch, sorted(repository.files))
    return ascii([(str(one), one.stat().st_size, one.stat().st_mtime_ns) for one in paths])


def _agreement() -> str:
    return option("install_converter" if uses_keywords() else "yes", True)


def _reason(error: Exception) -> str:
    text = error.message if isinstance(error, P2pfleetError) else str(error)
    return text.split(" cannot be converted: ", 1)[-1].rstrip(".")
