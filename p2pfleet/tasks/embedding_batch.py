"""Read an OpenAI batch file for ``/v1/embeddings``, and write its responses."""

import base64
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.formats import Table
from p2pfleet.tables.inputs.row_index import ROW_DATA, TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.medium import CHUNK_TEXTS
from p2pfleet.tasks.openai_batch import (
    EMBEDDINGS,
    PROMPT_TOKENS,
    BatchReader,
    Row,
    check_fields,
    custom_ids,
    repeated,
    response_lines,
    texts_of,
)
from p2pfleet.tasks.options import EmbedOptions
from p2pfleet.tasks.pages.media import text_medium
from p2pfleet.tasks.sources import BadItem, Chunk, is_batch_file
from p2pfleet.tasks.text.encoder import TextEncoder, text_of

INDEX = "index"
_FORMATS = ("float", "base64")


def read_texts(
    job: JobBuilder, task: EmbedOptions, encoder: TextEncoder, width: int | None
) -> Iterator[Chunk]:
    """Yield the rows of the job's source; for a batch file, one row for each text of a request.

    Args:
        job: The job that is being prepared.
        task: The options of the task.
        encoder: Counts the tokens of each text.
        width: The length of the model's vectors, if it is known.

    Raises:
        P2pfleetError: A request asks for something that is not supported.
    """

    def choose(table: Table) -> str | None:
        if task.column is not None or not is_batch_file(table):
            return None
        if task.chunk:
            raise usage_error(
                f"{table.name} is an OpenAI batch file, which gets one vector per text.",
                f"Omit {option('chunk', True)}, or put the texts into a table.",
            )
        job.about.update(batch_file=True, model=job.model.name)
        return table.column("body")

    reader, first = BatchReader([EMBEDDINGS], job.notes), 0
    medium = text_medium(job.source, task.column is not None, task.pages)
    for chunk in job.read({"column": task.column}, medium, choose=choose):
        if not job.about.get("batch_file"):
            yield chunk
            continue
        requests = [_request(body, where, width) for body, where in reader.read(chunk)]
        found = [_counted(text, encoder) for texts, _ in requests for text in texts]
        own = {
            INDEX: [at for texts, _ in requests for at in range(len(texts))],
            PROMPT_TOKENS: [length for _, length in found],
            ROW_DATA: [data for texts, data in requests for _ in texts],
        }
        counts = [len(texts) for texts, _ in requests]
        ids = replace(chunk, columns=custom_ids(chunk.columns))
        rows = repeated(ids, first, counts, [text for text, _ in found], own)
        first += len(requests)
        for start in range(0, len(found), CHUNK_TEXTS):
            part = slice(start, start + CHUNK_TEXTS)
            columns, numbers = rows.columns[part], rows.numbers[part]
            yield replace(rows, items=rows.items[part], columns=columns, numbers=numbers)


def _request(
    body: Row | BadItem, where: str, width: int | None
) -> tuple[Sequence[str | BadItem], str | None]:
    """Return a request's texts or its fault, and its encoding unless that is the default."""
    if isinstance(body, BadItem):
        return [body], None
    check_fields(body, where, ("input", "encoding_format", "dimensions"), ("model", "user"), {})
    if (form := body.get("encoding_format", "float")) not in _FORMATS:
        raise usage_error(
            f"encoding_format in {where} cannot be {form!r:.80}.", f"Give {' or '.join(_FORMATS)}."
        )
    if body.get("dimensions", width) != width:
        # Only a model that was trained for it keeps its quality when its vectors are cut.
        raise usage_error(
            f"dimensions in {where} is {body['dimensions']!r:.80}, but the model "
            f"{f'gives {width}' if width else 'does not state the length of its vectors'}.",
            "Remove the field. If the model allows shorter vectors, cut them afterwards.",
        )
    try:
        return texts_of(body, "input"), None if form == "float" else form
    except BadItem as fault:
        return [fault], None


def _counted(text: str | BadItem, encoder: TextEncoder) -> tuple[object, int | None]:
    """Return a row's item, and the number of tokens that the model gets if it is usable."""
    if isinstance(text, BadItem):
        return text, None
    try:
        return text, min(encoder.length(text_of(text)), encoder.limit)
    except Exception:  # the library raises plain Exception; encoding the text names the fault
        return text, None


def with_responses(results: TaskResults, about: Row) -> TaskResults:
    """Let the JSONL results of a batch file have OpenAI's format."""
    if not about.get("batch_file"):
        return results
    body = partial(_response_body, about["model"], results.output)
    return replace(results, json_lines=partial(response_lines, body))


def _response_body(model: str, column: str, rows: list[Row], name: str, created: int) -> Row:
    data = []
    for row in rows:
        vector, elements = row[column], np.array(row[column], "<f4")
        if row[ROW_DATA] == "base64":
            vector = base64.b64encode(elements.tobytes()).decode()
        data.append({"object": "embedding", "index": row[INDEX], "embedding": vector})
    tokens = sum(row[PROMPT_TOKENS] for row in rows)
    usage = {PROMPT_TOKENS: tokens, "total_tokens": tokens}
    return {"object": "list", "data": data, "model": model, "usage": usage}
