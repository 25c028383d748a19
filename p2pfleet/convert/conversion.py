"""Convert and check a model once, and keep the result by its revision."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.convert.architectures import tower_config, with_article
from p2pfleet.convert.checked_export import LANGUAGE_MODEL, ROUNDING, export_checked, run_exporter
from p2pfleet.convert.checkpoint import Checkpoint, can_see, check_published
from p2pfleet.convert.environment import Converter
from p2pfleet.convert.footprint import Footprint, checkpoint_bytes, parameters
from p2pfleet.convert.precision import check_precision, converted_bytes, report_loss
from p2pfleet.convert.published import is_usable, report_own_export
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.extras import need, require
from p2pfleet.models import (
    ModelSource,
    NotOnnx,
    Repository,
    hub_spec,
    open_repository,
    resolve_model,
)
from p2pfleet.models.cache import cached
from p2pfleet.models.cached_files import file_sha256, onnx_paths
from p2pfleet.models.layout import ADAPTER_CONFIG, ADAPTER_WEIGHTS, has_safetensors
from p2pfleet.models.reading import check_weights
from p2pfleet.system.files import cache_folder, replace
from p2pfleet.tasks.class_scores import TRAINING_RECORD
from p2pfleet.tasks.medium import PICTURE_ENCODER, TEXT_ENCODER

if TYPE_CHECKING:
    from p2pfleet.tasks.task import Task

VERSION = 1
"""Raise this when earlier conversions must not be used again."""
RECORD = "conversion.json"
_ROUNDED = ("int8", "int4")


def find_model(
    spec: str | os.PathLike[str],
    task: Task | None,
    converter: Converter,
    precision: str | None = None,
    tower: Callable[[], str] | None = None,
) -> ModelSource:
    """Like ``resolve_model``, but :func:`convert` a model that has no ONNX file, for ``task``.

    A repository's own ONNX file is checked if possible, and replaced if it fails.
    With a ``precision``, the model's weights are brought into it. Their loss is reported.
    For ``tower``, see :func:`convert`.
    """
    check_precision(precision)
    found = _find(spec, task, converter, precision, tower)
    report_loss(record := _record(found), converter)
    if record.get("precision") in _ROUNDED and found.onnx.is_relative_to(cache_folder()):
        _report_unrounded(found, record["precision"], converter)
    return found


def _report_unrounded(model: ModelSource, precision: str, converter: Converter) -> None:
    """Warn if a conversion has left weights in float32, such as a model's experts."""
    need("models")
    from p2pfleet.convert.unrounded import left_in_float32

    if left := cached("unrounded", (), partial(left_in_float32, model.onnx), [model.onnx]):
        converter.warn(
            f"{model.name} is larger than {precision} implies: {left}. That does not harm its "
            "answers."
        )


def _record(model: ModelSource) -> dict[str, Any]:
    """Return what was recorded about ``model`` if it is the result of a conversion."""
    try:
        record = json.loads(model.onnx.with_name(RECORD).read_bytes())
        return record if record["files"][model.onnx.name] == model.onnx.stat().st_size else {}
    except OSError, ValueError, LookupError, TypeError:
        return {}


def _find(
    spec: str | os.PathLike[str],
    task: Task | None,
    converter: Converter,
    precision: str | None,
    tower: Callable[[], str] | None,
) -> ModelSource:
    kinds = task.models if task else ()
    if task is not None:
        for module in task.packages:
            require(module, task.kind)
    has_pictures = LANGUAGE_MODEL in kinds and tower is not None and tower() != TEXT_ENCODER
    original = _original(spec, converter) if precision in _ROUNDED or has_pictures else None
    # No published ONNX file has an encoder in the form that volunteers run.
    if original and (precision in _ROUNDED or can_see(original)):
        return convert(original, kinds, converter, precision, tower)

    def before(repository: Repository, file: str) -> None:
        if kinds:
            check_published(repository, file, kinds)
        converter.announce(Footprint.of_onnx(repository, file, LANGUAGE_MODEL in kinds, precision))

    try:
        found = resolve_model(spec, progress=converter.show_download, before=before)
    except NotOnnx as error:
        repository = error.repository
    else:
        origin = found.repository
        if origin is None or not (origin.revision or has_safetensors(origin)):
            is_ours = _record(found).get("distances") or found.file(TRAINING_RECORD)
            if task is not None and not is_ours:
                report_own_export(found, os.fspath(spec), converter)
        elif not is_usable(found, origin, kinds, converter, run_exporter, tower):
            return convert(origin, kinds, converter, precision, tower)
        return quantise(found, precision, converter) if precision else found
    return convert(repository, kinds, converter, precision, tower)


def _original(spec: str | os.PathLike[str], converter: Converter) -> Repository | None:
    """Return the repository if it has safetensors weights: a float32 ONNX file is twice as big."""
    text = os.fspath(spec)
    on_hub = hub_spec(text)
    if (on_hub or text).endswith(".onnx") or not (on_hub or Path(text).expanduser().is_dir()):
        return None
    repository = open_repository(text, progress=converter.show_download)
    return repository if has_safetensors(repository) else None


def convert(
    repository: Repository,
    kinds: Sequence[str],
    converter: Converter,
    precision: str | None = None,
    tower: Callable[[], str] | None = None,
) -> ModelSource:
    """Return the converted model in the cache, converting and checking it if necessary. Blocks.

    Args:
        repository: A model with safetensors weights.
        kinds: What the model must be, as in ``Task.models``. Empty takes it as it was published.
        converter: Asks before the converter is installed, and shows progress.
        precision: That of a language model's weights; by default float32.
        tower: Returns the encoder that the input needs; see ``Task.encoder``.

    Raises:
        P2pfleetError: The model is not supported, the converter cannot be installed, or the result
            differs from that of the model's own library.
    """
    checkpoint = Checkpoint(repository, kinds, tower)
    _report_choices(checkpoint, converter)
    if checkpoint.has_new_head and not kinds:  # a task says so itself, unless it gets labels
        converter.warn(
            f"the adapter {repository.spec} does not name its classes, so the labels are those of "
            "its base model, or numbers. Correct id2label and problem_type in the new config.json."
        )
    found = _converted(checkpoint, converter, precision)
    if checkpoint.has_towers and checkpoint.kind == PICTURE_ENCODER:
        return dataclasses.replace(found, label_layer=partial(_labels, repository, converter))
    return dataclasses.replace(found, has_new_head=checkpoint.has_new_head)


def _labels(repository: Repository, converter: Converter, texts: Sequence[str]) -> Any:
    from p2pfleet.convert.label_layer import label_layer

    checkpoint = Checkpoint(repository, [TEXT_ENCODER])
    return label_layer(checkpoint, _converted(checkpoint, converter, None), texts)


def _converted(checkpoint: Checkpoint, converter: Converter, precision: str | None) -> ModelSource:
    repository = checkpoint.repository
    kind, stored = checkpoint.kind, precision or "float32"
    if kind != LANGUAGE_MODEL and stored != "float32":
        raise usage_error(
            f"{option('precision', stored)} is for language models; {repository.spec} is "
            f"{with_article(kind)}.",
            "Leave the option out.",
        )
    revision = _revision(checkpoint)
    config = json.loads(repository.fetch("config.json").read_bytes())
    variant = _variant(kind, config) if stored == "float32" else f" {stored}"
    folder = _folder(kind + variant + (" with pictures" if checkpoint.sees else ""), revision)
    if not _is_whole(folder):
        need("models")
        weights, generates = checkpoint.weights(), kind == LANGUAGE_MODEL
        size = checkpoint_bytes(repository, weights)
        check_weights(f"The model {repository.spec}", size)
        base = checkpoint.adapter.base if checkpoint.adapter else repository
        footprint = Footprint.of_checkpoint(base, weights, generates, precision)
        if checkpoint.has_towers:
            footprint = footprint._replace(weights_bytes=4 * parameters(tower_config(config, kind)))
        converter.announce(footprint._replace(spec=repository.spec))
        merged = size if checkpoint.adapter else 0
        _check_disk(repository.spec, converted_bytes(config, size, stored) + merged // 2)
        python = converter.python(repository.spec)
        record = {"source": revision, "kind": kind, "assumes_pooling": checkpoint.assumes_pooling}
        _make(
            folder,
            converter,
            record,
            partial(export_checked, checkpoint, stored, converter, python),
        )
    return ModelSource(folder / "model.onnx", repository.name)


def _variant(kind: str, config: object) -> str:
    """Name the cached conversions whose graph has changed, so that no outdated one is found."""
    if kind == "speech recogniser":
        return " 2"
    return " yarn" if kind == LANGUAGE_MODEL and "'yarn'" in repr(config) else ""


def _report_choices(checkpoint: Checkpoint, converter: Converter) -> None:
    spec, adapter = checkpoint.repository.spec, checkpoint.adapter
    if checkpoint.has_auto_map:
        converter.note(
            f"{spec} names code of its own (auto_map), which is never run. The classes of the same "
            "names in transformers are used."
        )
    if checkpoint.has_towers:
        converter.note(f"{spec} encodes pictures and texts; its {checkpoint.kind} is used.")
    if adapter is None:
        if ADAPTER_CONFIG in checkpoint.repository.files:
            converter.warn(
                f"{spec} has {ADAPTER_CONFIG}, but no {ADAPTER_WEIGHTS}, so no adapter is merged. "
                "Restore that file, unless the weights include the adapter."
            )
    elif adapter.base is adapter.repository:
        converter.note(
            f"the LoRA adapter in {spec} is merged with the weights beside it. If they include it "
            "already, name a folder without the adapter's files."
        )
    else:
        converter.note(f"the LoRA adapter {spec} is merged into a copy of {adapter.base.spec}.")


def _revision(checkpoint: Checkpoint) -> str:
    """Identify all that a conversion reads, without downloading weights."""

    def of(part: Repository, files: Iterable[str]) -> str:
        return part.revision or _digest((f, part.fetch(f)) for f in files if f in part.files)

    files = (*checkpoint.settings, *checkpoint.weights())
    if (adapter := checkpoint.adapter) is None:
        return of(checkpoint.repository, files)
    own = of(adapter.repository, (*checkpoint.settings, ADAPTER_CONFIG, ADAPTER_WEIGHTS))
    return f"{of(adapter.base, files)} with the adapter {own}"


def quantise(model: ModelSource, precision: str, converter: Converter) -> ModelSource:
    """Return an ONNX decoder with its weights in ``precision``, from the cache if possible."""
    need("models")
    from p2pfleet.convert.onnx_decoder import SETTINGS, OnnxDecoder

    if _record(model).get("precision") == precision:
        return model
    files = chain(onnx_paths(model.onnx), map(model.file, SETTINGS))
    decoder = cached("ONNX decoder", model, partial(OnnxDecoder, model), files)
    if precision == "float32":
        return model
    converter.status(f"reading {model.name} ({decoder.size / 1e6:,.0f} MB)")
    revision = _digest((path.name, path) for path in decoder.files)
    folder = _folder(f"ONNX {precision}", revision)

    def write(work: Path) -> dict[str, object]:
        # The original's weights are copied to measure the loss.
        _check_disk(model.name, (decoder.size + converted_bytes({}, decoder.size, precision)) // 2)
        # Writing changes a decoder, so the cached one is not used.
        loss = OnnxDecoder(model).write(precision, work / "target", converter.status)
        return {"precision": precision, "rounding": ROUNDING, "loss": loss, "distances": {}}

    _make(folder, converter, {"source": revision, "kind": LANGUAGE_MODEL}, write)
    return ModelSource(folder / "model.onnx", model.name)


def _folder(kind: str, revision: str) -> Path:
    key = hashlib.sha256(f"{VERSION} {kind} {revision}".encode()).hexdigest()[:16]
    return cache_folder() / "converted" / key


def _make(
    folder: Path,
    converter: Converter,
    record: Mapping[str, object],
    write: Callable[[Path], Mapping[str, object]],
) -> None:
    """Make ``folder`` from the ``target`` that ``write`` fills in a work folder, and record it."""
    with converter.locked(folder):
        if _is_whole(folder):
            return
        work = folder.with_suffix(".part")
        for left in (work, folder):
            shutil.rmtree(left, ignore_errors=True)
        try:
            (target := work / "target").mkdir(parents=True)
            record = {**record, **write(work)}
            files = sorted(one for one in target.rglob("*") if one.is_file())
            sizes = {one.relative_to(target).as_posix(): one.stat().st_size for one in files}
            (target / RECORD).write_text(json.dumps({**record, "files": sizes}, indent=2), "utf-8")
            replace(target, folder)
        finally:
            shutil.rmtree(work, ignore_errors=True)


def _check_disk(name: str, size: int) -> None:
    """Refuse a result of ``size`` bytes unless it fits twice: the check works on a copy."""
    folder = cache_folder()
    with os_errors_explained(folder):
        free = shutil.disk_usage(next(filter(Path.exists, (folder, *folder.parents)))).free
    if free < 2 * size:
        raise P2pfleetError(
            f"Converting {name} needs {2 * size / 1e9:.1f} GB in {folder}; {free / 1e9:.1f} GB "
            "are free.",
            "Free some space, or set XDG_CACHE_HOME to a folder on another disk.",
        )


def _is_whole(folder: Path) -> bool:
    """Whether ``folder`` has every file, and weights that are rounded by the current method.

    A missing file would pass for an absent setting.
    """
    try:
        record = json.loads((folder / RECORD).read_bytes())
        if record.get("precision") in _ROUNDED and record.get("rounding", 1) < ROUNDING:
            return False
        return all((folder / name).stat().st_size == size for name, size in record["files"].items())
    except OSError, ValueError:
        return False


def _digest(files: Iterable[tuple[str, Path]]) -> str:
    """Identify a model by the names and the content of its files."""
    digest = hashlib.sha256()
    for file, path in files:
        digest.update(file.encode() + file_sha256(path))
    return f"sha256:{digest.hexdigest()}"
