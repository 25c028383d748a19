"""The tasks ``embed`` and ``classify``: texts or pictures and a published model become a job.

``sources`` reads the items, ``texts`` and ``pictures`` turn them into arrays, ``embedding`` and
``classifier`` extend the model's ``graph``, and ``units`` writes the batches and the row index.
Importing this package loads no optional dependency.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from p2pfleet.extras import require
from p2pfleet.jobs.tasks.options import POOLINGS, Classify, Embed, PreparedTask

__all__ = ["POOLINGS", "Classify", "Embed", "PreparedTask", "prepare_task"]


def prepare_task(
    task: Embed | Classify,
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
    for module in ("onnx", "pyarrow"):
        require(module, type(task).__name__.lower())
    from p2pfleet.adapters.models import resolve_model
    from p2pfleet.jobs.tasks.prepare import prepare

    return prepare(task, resolve_model(model, progress=show_download), source, folder, progress)
