"""Compute reference outputs with plain onnxruntime in this process."""

from collections.abc import Iterator
from pathlib import Path

import onnxruntime

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.job import Comparison
from p2pfleet.models.as_written import as_written
from p2pfleet.models.local_model import LocalModel
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.runtime.executor.comparison import same_answer
from p2pfleet.sandbox.inside.model import open_session
from p2pfleet.tables.inputs import (
    Array,
    arrays_from_bundle,
    bundle_from_arrays,
    parse_split,
    units_from_files,
)
from p2pfleet.tables.outputs.unit_file import outputs_path, read_outputs_file

MAX_BUNDLE_BYTES = 2**30


class ReferenceModel:
    """A model in one onnxruntime session on the CPU, with only the settings that it requires."""

    def __init__(self, path: Path) -> None:
        data = path.read_bytes()
        self.signature = LocalModel(data).signature
        self._session = open_session(as_written(data), onnxruntime.SessionOptions())

    def run(self, inputs: dict[str, Array]) -> dict[str, Array]:
        """The outputs by name."""
        names = [spec.name for spec in self.signature.outputs]
        return dict(zip(names, self._session.run(names, inputs), strict=True))


def right_answers(model: Path, inputs: tuple[Path, ...], split: str | None) -> Iterator[bytes]:
    """The canonical bundle of the outputs of each unit, in the order of their numbers."""
    plain = ReferenceModel(model)
    outputs = ModelSignature(plain.signature.outputs, ())
    cut = None if split is None else parse_split(split)
    for _, bundle in units_from_files(inputs, plain.signature, cut):
        values = plain.run(arrays_from_bundle(bundle, len(bundle)))
        yield bundle_from_arrays(values, outputs)


def wrong_units(results: Path, right: Iterator[bytes], comparison: Comparison) -> list[int]:
    """Return the units whose answer in the results folder differs from the right one."""
    wrong = []
    for unit, answer in enumerate(right):
        found = kept_answer(results, unit)
        if found is not None and not same_answer(found, answer, comparison):
            wrong.append(unit)
    return wrong


def kept_answer(results: Path, unit: int) -> bytes | None:
    """Return a unit's output bundle from a results folder; ``None`` if it is missing or damaged."""
    try:
        return read_outputs_file(outputs_path(results, unit), MAX_BUNDLE_BYTES)
    except P2pfleetError, Malformed, FileNotFoundError:
        return None
