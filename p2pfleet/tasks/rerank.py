"""The task ``rerank``: score pairs of a query and a passage with a cross-encoder."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.chat_pairs import ChatPairEncoder, takes_messages
from p2pfleet.tasks.class_scores import class_labels, class_logits
from p2pfleet.tasks.options import RerankOptions
from p2pfleet.tasks.sentence_modules import activate, check_no_modules, pair_activation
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
        job.write_batches(graph, pairs, job.read({"query": self.query, "passage": self.passage}))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the column ``score``."""
        return TaskResults(OUTPUT, lambda rows: {OUTPUT: rows.values[:, 0]}, 1)
