"""The task ``rerank``: score pairs of a query and a passage with a cross-encoder."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.chat_pairs import ChatPairEncoder, takes_messages
from p2pfleet.tasks.class_scores import class_labels, class_logits
from p2pfleet.tasks.listing import has_rows
from p2pfleet.tasks.options import RerankOptions
from p2pfleet.tasks.pages.media import files_of, text_medium
from p2pfleet.tasks.sentence_modules import activate, check_no_modules, pair_activation
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.text.config import named_prompt
from p2pfleet.tasks.text.encoder import TextEncoder

OUTPUT = "score"


@register
class Rerank(RerankOptions, Task):
    """Score how well each passage answers its query, as ``CrossEncoder.predict`` does."""

    kind = "rerank"
    models = ("reranker", "text classifier")

    def prepare(self, job: JobBuilder) -> None:
        """Apply the model's activation in the graph, and write batches of pairs."""
        graph = job.graph()
        check_no_modules(job.model, scores_tokens=graph.output("logit_score") is not None)
        logits = class_logits(graph)
        if (count := len(class_labels(graph, job.model, logits, []))) != 1:
            raise usage_error(
                f"{graph.name} gives {count} scores for each pair; a reranker gives one.",
                "Use classify, which also takes pairs.",
            )
        prompt = named_prompt(job.model, self.prompt_name, job.notes)
        if takes_messages(job.model):
            pairs: TextEncoder = ChatPairEncoder(graph, job.model, self.max_tokens, prompt)
        else:
            pairs = TextEncoder(graph, job.model, self.max_tokens, prompt, pairs="LongestFirst")
        scores = graph.cast(logits.name)
        if not graph.is_probability(logits.name):
            scores = activate(graph, scores, pair_activation(job.model) or "torch.nn.Sigmoid")
        graph.finish(scores, OUTPUT, logits, 1)
        job.write_batches(graph, pairs, self._pairs(job))

    def _pairs(self, job: JobBuilder) -> Iterator[Chunk]:
        """Files are passages, and the option ``query`` is then the query itself."""
        medium = text_medium(job.source, self.passage is not None, self.pages)
        files = [] if self.passage or not self.query else files_of(job.source, medium)
        if not files or has_rows(files[0]):
            yield from job.read({"query": self.query, "passage": self.passage}, medium)
            return
        for chunk in job.read({"passage": None}, medium):
            items = (one if isinstance(one, BadItem) else (self.query, one) for one in chunk.items)
            yield replace(chunk, items=list(items))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the column ``score``."""
        return TaskResults(OUTPUT, lambda rows: {OUTPUT: rows.values[:, 0]}, 1)
