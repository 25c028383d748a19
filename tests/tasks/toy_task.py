"""A toy task: score how well the texts in two columns match, with a model that has ``logits``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

from p2pfleet.cli.main import cli, main
from p2pfleet.cli.tasks.command import task_command
from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import OutputRows, ResultColumns, TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.options import INPUT, RESULTS, Option, TaskOptions
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.text.encoder import TextEncoder


@dataclass(frozen=True, kw_only=True)
class MatchOptions(TaskOptions):
    left: Annotated[str | None, Option(INPUT, "The column of first texts.", "NAME")] = None
    right: Annotated[str | None, Option(INPUT, "The column of second texts.", "NAME")] = None
    threshold: Annotated[float, Option(RESULTS, "The lowest score of a match.", "X")] = 0.5


class JoinedTexts(TextEncoder):
    def encode(self, items: Sequence[Any]) -> list[Array | BadItem]:
        return super().encode([f"{left} {right}" for left, right in items])


@register
class Match(MatchOptions, Task):
    kind = "match"

    def prepare(self, job: JobBuilder) -> None:
        graph = job.graph()
        logits = graph.output("logits")
        if logits is None:
            raise usage_error(f"{graph.name} has no output 'logits'.", "Use a classifier.")
        encoder = JoinedTexts(graph, job.model, max_tokens=None)
        graph.finish(graph.add("Sigmoid", logits.name), "match", like=logits, width=None)
        job.about["threshold"] = self.threshold
        job.write_batches(graph, encoder, job.read({"left": self.left, "right": self.right}))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        def columns(rows: OutputRows) -> ResultColumns:
            scores = rows.values[:, :1].sum(axis=1)
            verdicts = ["yes" if score >= about["threshold"] else "no" for score in scores]
            return {"match": scores, "verdict": [*verdicts]}

        return TaskResults("match", columns)


match = task_command("match", "matches.csv", "Score the pairs of texts in INPUTS.", MatchOptions)

if __name__ == "__main__":
    cli.add_command(match)
    main()
