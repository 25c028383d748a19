"""Turn a task, a model and a source into the files of an ordinary job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from p2pfleet.adapters.inputs.row_index import RowIndexWriter
from p2pfleet.adapters.models import ModelSource, read_parts, write_weights
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.extras import require
from p2pfleet.jobs.tasks.classifier import classifier_model
from p2pfleet.jobs.tasks.embedding import embedding_model, prefix_of
from p2pfleet.jobs.tasks.graph import Graph
from p2pfleet.jobs.tasks.options import Classify, Embed, PreparedTask, job_name, refusal
from p2pfleet.jobs.tasks.sources import read_source
from p2pfleet.jobs.tasks.texts import TextEncoder
from p2pfleet.jobs.tasks.units import Encoder, UnitWriter


def prepare(
    task: Embed | Classify,
    model: ModelSource,
    source: object,
    folder: Path,
    progress: Callable[[int], None],
) -> PreparedTask:
    """Do the work of ``prepare_task`` for a resolved model."""
    notes: list[str] = []
    onnx, inputs, rows = folder / "model.onnx", folder / "units", folder / "rows.arrow"
    data, weights, remarks = read_parts(model.onnx)
    notes.extend(remarks[bool(weights) :])  # the note on weights comes when they are published
    data, encoder, about, (step, most) = _extend(task, model, data, notes)
    with _writing(folder):
        inputs.mkdir(parents=True)
        onnx.write_bytes(data)
        write_weights(weights, folder)
    del data
    chunks = read_source(source, task.column, notes, pictures=encoder.pictures)
    with RowIndexWriter(rows, about) as index, closing(chunks):
        writer = UnitWriter(encoder, inputs, index, step, most)
        for chunk in chunks:
            with _writing(folder):
                writer.add(chunk)
            progress(writer.count)
        with _writing(folder):
            writer.flush()
    if not writer.count:
        raise refusal("the input has no rows.", "Give at least one text or picture.")
    if not writer.units:
        raise refusal(
            f"no row of the input can be used; {writer.first_fault}.",
            f"This model takes {'pictures' if encoder.pictures else 'texts'}: check the input.",
        )
    warnings = encoder.warnings()
    if writer.failed:
        warnings.append(
            f"{writer.failed:,} of {writer.count:,} rows cannot be used and get no result; the "
            f"first is {writer.first_fault}."
        )
    name = job_name(about["kind"], model.name)
    return PreparedTask(
        onnx, inputs, rows, name, writer.count, (*encoder.notes, *notes), tuple(warnings),
        writer.failed, writer.units,
    )  # fmt: skip


def _extend(
    task: Embed | Classify, model: ModelSource, data: bytes, notes: list[str]
) -> tuple[bytes, Encoder, dict[str, Any], tuple[int, int | None]]:
    """Return the extended model, its encoder, the row index's task, and the bounds on a batch."""
    graph = Graph(data, model.name)
    bounds = graph.batch or 1, graph.most_rows
    encoder: Encoder
    if isinstance(task, Embed):
        texts = TextEncoder(graph, model, task.max_tokens, prefix_of(task, model))
        data = embedding_model(graph, model, task, texts.mask, notes)
        return data, texts, {"kind": "embed"}, bounds
    if len(graph.inputs[0].shape) == 4:
        require("PIL", "reading pictures")
        from p2pfleet.jobs.tasks.pictures import PictureEncoder

        if task.max_tokens is not None:
            raise refusal(f"{model.name} takes pictures, not texts.", "Omit --max-tokens.")
        encoder = PictureEncoder(graph, model)
    else:
        encoder = TextEncoder(graph, model, task.max_tokens)
    data, labels = classifier_model(graph, model, notes)
    if task.top > len(labels):
        notes.append(f"the model has only {len(labels)} labels")
    about = {"kind": "classify", "labels": labels, "top": min(int(task.top), len(labels))}
    return data, encoder, about, bounds


@contextmanager
def _writing(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise P2pfleetError(
            f"the job's files cannot be written to {folder}: {error.strerror or error}.",
            "Free some space, or use another --data-dir.",
        ) from error
