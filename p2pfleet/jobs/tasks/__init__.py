"""The tasks ``embed``, ``classify`` and ``generate``: items and a published model become a job.

``sources`` reads the items, ``texts`` and ``pictures`` turn them into arrays, ``embedding`` and
``classifier`` extend the model's ``graph``, and ``units`` writes the batches and the row index.
``generation`` does the same for prompts.
Importing this package loads no optional dependency.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from p2pfleet.extras import require
from p2pfleet.jobs.tasks.options import POOLINGS, Classify, Embed, Generate, PreparedTask, Task

__all__ = ["POOLINGS", "Classify", "Embed", "Generate", "PreparedTask", "Task", "prepare_task"]


def prepare_task(
    task: Task,
    model: str | os.PathLike[str],
    source: object,
    folder: Path,
    progress: Callable[[int], None] = lambda rows: None,
    *,
    show_download: bool = True,
) -> PreparedTask:
    """Write the model, units and row index of a task. Equal arguments give equal files.

    Args:
        task: What to compute.
        model: An ONNX file, a model folder, or ``"hf:org/name"``.
        source: The path of a table, a folder or a file; a DataFrame or Arrow table; or an iterable
            of texts, paths, PIL images or arrays.
        folder: An empty folder to write into.
        progress: Called with the number of rows read so far.
        show_download: Show the progress of a model's download on standard error.

    Returns:
        The files to publish as an ordinary job.

    Raises:
        P2pfleetError: The model does not suit the task, the source cannot be read, or none of its
            rows is usable.
    """
    for module in ("pyarrow",) if isinstance(task, Generate) else ("onnx", "pyarrow"):
        require(module, type(task).__name__.lower())
    from p2pfleet.adapters.models import resolve_model
    from p2pfleet.adapters.models.layout import NotOnnx

    if isinstance(task, Generate):
        from p2pfleet.jobs.tasks.generation.prepare import prepare_generation

        try:
            decoder = resolve_model(model, progress=show_download)
        except NotOnnx as error:
            raise NotOnnx(error.message, error.exportable, "text-generation-with-past") from None
        return prepare_generation(task, decoder, source, folder, progress)
    from p2pfleet.jobs.tasks.prepare import prepare

    return prepare(task, resolve_model(model, progress=show_download), source, folder, progress)
