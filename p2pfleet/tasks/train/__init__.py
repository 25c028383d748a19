"""The task ``train``: volunteers embed the labelled rows, and the publisher fits a linear head.

``labels`` reads and checks the labels, ``head`` fits and tests the head, and ``folder`` writes the
encoder with that head as a model for ``classify``. The job's results are an ordinary table of
vectors, which is saved beside the folder because it holds the user's rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.row_index import OutputRows, ResultColumns, TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.embed import OUTPUT, Embed
from p2pfleet.tasks.input_medium import input_medium
from p2pfleet.tasks.medium import TEXTS
from p2pfleet.tasks.options import EmbedOptions, TrainOptions
from p2pfleet.tasks.pages.media import text_medium
from p2pfleet.tasks.sources import read_source
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.train.folder import FrozenEncoder, check_folder
from p2pfleet.tasks.train.labels import LabelReader, check_labels

if TYPE_CHECKING:
    from p2pfleet.tasks.train.head import Trained

TARGET = "target"


@register
@dataclass(frozen=True, kw_only=True)
class Train(TrainOptions, Task):
    """Compute the vector of each labelled text or picture. :meth:`conclude` then fits the head."""

    kind = "train"
    packages = ("onnx", "pyarrow", "sklearn")
    models = ("text encoder", "picture encoder")

    _embed: Embed = field(init=False, repr=False, compare=False)
    _encoders: list[FrozenEncoder] = field(init=False, repr=False, default_factory=list)

    def __post_init__(self) -> None:
        super().__post_init__()
        shared = {one.name for one in fields(EmbedOptions)} & self.declared().keys()
        object.__setattr__(self, "_embed", Embed(**{name: getattr(self, name) for name in shared}))
        check_folder(self.folder())

    def check(self, source: object, sheet: str | None, header: int | str | None) -> None:
        """Read and check all labels, unless that would use the rows up."""
        if isinstance(source, Iterator):
            return
        medium, source = input_medium(source, self.column, sheet, header, None)
        if medium is TEXTS:
            medium = text_medium(source, self.column is not None)
        how: dict[str, Any] = {"medium": medium, "sheet": sheet, "header": header}
        reader = LabelReader(self.label)
        with closing(read_source(source, {"column": self.column}, [], **how)) as chunks:
            labels = [one for chunk in chunks for one in reader.read(chunk) if one]
        check_labels(labels, self.number)

    def prepare(self, job: JobBuilder) -> None:
        """Write the job of ``embed`` for the rows that have a label, and keep its encoder."""
        job.select = LabelReader(self.label).labelled
        self._encoders[:] = [FrozenEncoder(job, self._embed)]
        self._embed.prepare(job)

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the columns ``embedding`` and ``target``, which is the label as it was read."""

        def columns(rows: OutputRows) -> ResultColumns:
            return {OUTPUT: rows.values, TARGET: list(rows.data)}

        return TaskResults(OUTPUT, columns, table_format="parquet")

    def conclude(self) -> Trained:
        """Fit the head on the saved vectors, and write the folder. Raises ``P2pfleetError``."""
        import pyarrow.compute as pc
        import pyarrow.parquet as pq

        from p2pfleet.tasks.train.head import fit_head

        rows = pq.read_table(self.results_file(), columns=[OUTPUT, TARGET]).drop_null()
        if not len(rows):
            raise usage_error("no row has a vector.", f"Check {option('column')} and the model.")
        labels = rows[TARGET].to_pylist()
        check_labels(labels, self.number)
        vectors = pc.list_flatten(rows[OUTPUT]).to_numpy().reshape(len(rows), -1)
        head, trained = fit_head(vectors.astype(np.float32), labels, self.number, self.folder())
        self._encoders.pop().write(head, trained, self.label or TARGET)
        return trained
