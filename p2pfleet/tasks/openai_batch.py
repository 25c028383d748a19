"""Read and write the envelopes that all endpoints of OpenAI's Batch API share.

A request with several inputs or answers has one row for each. These rows are consecutive and carry
the request's ``custom_id``. They are merged into one line of the output.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tables.inputs.formats.table import add_note
from p2pfleet.tables.inputs.row_index import ROW_DATA
from p2pfleet.tables.outputs.output_guard import OutputGuard
from p2pfleet.tasks.sources import BadItem, Chunk

if TYPE_CHECKING:
    import pyarrow as pa

CUSTOM_ID, PROMPT_TOKENS, CHOICE = "custom_id", "prompt_tokens", "choice"
CHAT, COMPLETIONS, EMBEDDINGS = "/v1/chat/completions", "/v1/completions", "/v1/embeddings"
RESPONSES = "/v1/responses"
_ENDPOINTS = {
    CHAT: ("messages", "Use generate."),
    COMPLETIONS: ("prompt", "Use generate."),
    EMBEDDINGS: ("input", "Use embed."),
    RESPONSES: ("input", "Use generate."),
}
"""The field that holds each endpoint's input, and the advice for another task."""
_ONLY_RESPONSES = ("instructions", "max_output_tokens", "text", "temperature")
"""Fields that tell a request without a url from one for embeddings."""
INPUTS_MAX = 2048
"""The most texts in one request, as at OpenAI."""

Row = Mapping[str, Any]


class BatchReader:
    """Reads the requests of a batch file for a task that answers ``endpoints``.

    Attributes:
        endpoint: The endpoint of all requests; empty until one has been read.
    """

    def __init__(self, endpoints: Sequence[str], notes: list[str]) -> None:
        self.endpoint = ""
        self._endpoints, self._notes = endpoints, notes
        self._ids: set[str] = set()
        self._counts = Counter[str]()

    def read(self, chunk: Chunk) -> Iterator[tuple[dict[str, Any] | BadItem, str]]:
        """Yield each request's body without its nulls, or its fault, and its name for messages.

        Raises:
            P2pfleetError: A ``custom_id`` repeats, or a request is for another endpoint.
        """
        for item, row in zip(chunk.items, chunk.columns.to_pylist(), strict=True):
            self._counts[chunk.source] += 1
            where = f"request {self._counts[chunk.source]} of {chunk.source}"
            cells = {name.lower(): cell for name, cell in row.items()}
            if cells.get(CUSTOM_ID) not in (None, ""):
                self._check_unique(str(cells[CUSTOM_ID]), where)
            try:
                yield item if isinstance(item, BadItem) else self._body(cells, where), where
            except BadItem as fault:
                yield fault, where

    def _check_unique(self, name: str, where: str) -> None:
        if name in self._ids:
            raise usage_error(
                f"{where} repeats the custom_id {name[:80]!r}.", "Make each one unique."
            )
        self._ids.add(name)

    def _body(self, row: Row, where: str) -> dict[str, Any]:
        if row.get(CUSTOM_ID) in (None, ""):
            raise BadItem("the request has no custom_id")
        body = parsed(row["body"])
        if not isinstance(body, dict):
            raise BadItem("the body is not a JSON object")
        body = {key: value for key, value in body.items() if value is not None}
        implied = [url for url, (field, _) in _ENDPOINTS.items() if field in body]
        if RESPONSES in implied and not body.keys().isdisjoint(_ONLY_RESPONSES):
            implied.insert(0, RESPONSES)
        if url := str(row.get("url") or next(iter(implied), self.endpoint)):
            self._check_endpoint(url, where)
        if "model" in body:
            add_note(self._notes, "the field 'model' of the requests is ignored")
        if not url:
            raise BadItem("the request has no url and no input")
        return body

    def _check_endpoint(self, url: str, where: str) -> None:
        path = f"/{url.partition('?')[0].strip().strip('/')}"
        known = (one for one in _ENDPOINTS if path.endswith(one.removeprefix("/v1")))
        endpoint = next(known, None)
        if endpoint is None or endpoint not in self._endpoints:
            raise usage_error(
                f"{where} is for {url[:80]!r}, but this task answers only "
                f"{', '.join(self._endpoints)}.",
                _ENDPOINTS[endpoint][1] if endpoint else "Rewrite the requests.",
            )
        self.endpoint = self.endpoint or endpoint
        if endpoint != self.endpoint:
            raise usage_error(
                f"{where} is for {endpoint}, but the job is for {self.endpoint}.",
                "Put the requests for each endpoint into a file of their own.",
            )


def parsed(cell: object) -> object:
    """Parse a cell in which a table holds nested values as JSON text."""
    if not isinstance(cell, str) or not cell.lstrip().startswith(("[", "{")):
        return cell
    try:
        return json.loads(cell)
    except (ValueError, RecursionError) as error:
        raise BadItem(f"the value is not valid JSON: {error!s:.100}") from None


def check_fields(
    body: Row, where: str, used: Sequence[str], idle: Collection[str], off: Row
) -> None:
    """Raise :class:`P2pfleetError` if ``body`` asks for something that is not supported.

    Args:
        body: The request's body.
        where: The request's name.
        used: The fields that are honoured.
        idle: The fields that cannot change a result.
        off: For other fields, the value that turns them off.
    """
    others = (key for key in body if key not in used and key not in idle)
    if unsupported := [key for key in others if body[key] not in (None, off.get(key))]:
        allowed = [*used, *(f"{key}={json.dumps(off[key])}" for key in unsupported if key in off)]
        raise usage_error(
            f"{where} has options that are not supported: "
            f"{', '.join(repr(key[:40]) for key in unsupported[:10])}.",
            f"Remove them. The supported ones are {', '.join(allowed or off)}.",
        )


def texts_of(body: Row, field: str) -> list[str]:
    """Return the texts of a field that holds one or a list. Raises :class:`BadItem`."""
    if field not in body:
        raise BadItem(f"the body has no {field}")
    texts = body[field] if isinstance(body[field], list) else [body[field]]
    if not all(isinstance(one, str) for one in texts):
        raise BadItem(f"{field} must be a text or a list of texts; token ids are not supported")
    if not 1 <= len(texts) <= INPUTS_MAX:
        raise BadItem(f"{field} has {len(texts):,} texts; 1 to {INPUTS_MAX:,} are allowed")
    return texts


def custom_ids(columns: pa.RecordBatch) -> pa.RecordBatch:
    """Return the only column of a batch file that its results carry."""
    import pyarrow as pa

    names = [name.lower() for name in columns.schema.names]
    found = columns.column(names.index(CUSTOM_ID)) if CUSTOM_ID in names else pa.nulls(len(columns))
    return pa.record_batch({CUSTOM_ID: found})


def repeated(
    chunk: Chunk, first: int, counts: Sequence[int], items: list[object], own: Row
) -> Chunk:
    """Repeat each row of ``chunk``, and add columns.

    Args:
        chunk: Rows of the input.
        first: The number of its first row in the input.
        counts: How often each row is repeated.
        items: The item of each new row.
        own: The columns to add, each with whole numbers or ``None``; ``ROW_DATA`` has texts. One
            that is all ``None`` is left out, except ``PROMPT_TOKENS``.
    """
    import pyarrow as pa

    places = [at for at, count in enumerate(counts) for _ in range(count)]
    added = {
        name: pa.array(values, pa.string() if name == ROW_DATA else pa.int64())
        for name, values in own.items()
        if name == PROMPT_TOKENS or any(value is not None for value in values)
    }
    columns = expanded(chunk.columns, places, added)
    return replace(chunk, items=items, columns=columns, numbers=[first + at for at in places])


def response_lines(
    body: Callable[[list[Row], str, int], Row], rows: Iterable[Row], created: int
) -> Iterator[Row]:
    """Yield the lines of a batch's output.

    Args:
        body: Returns the body of a response, given the request's rows, an id and ``created``. It
            may raise :class:`BadItem`.
        rows: The rows of the results.
        created: The Unix time at which the job was published.
    """
    # Requests without an id are one row each.
    requests = groupby(
        rows, lambda row: object() if row[CUSTOM_ID] in (None, "") else row[CUSTOM_ID]
    )
    for number, (_, group) in enumerate(requests):
        own = list(group)
        name = hashlib.sha256(f"{created} {number}".encode()).hexdigest()[:24]
        response = error = None
        try:
            if failed := next((row for row in own if row["error"] is not None), None):
                raise BadItem(failed["error"])
            found = body(own, name, created)
            response = {"status_code": 200, "request_id": f"req_{name}", "body": found}
        except BadItem as fault:
            unsent = failed and failed[PROMPT_TOKENS] is None
            code = "invalid_request" if unsent else "request_failed"
            error = {"code": code, "message": str(fault)}
        ids = {"id": f"batch_req_{name}", CUSTOM_ID: own[0][CUSTOM_ID]}
        yield {**ids, "response": response, "error": error}


def write_error_file(output: Path, note: Callable[[str], None], guard: OutputGuard) -> Path | None:
    """Copy the failed lines of a batch's ``output`` to a file beside it, and return that, if any.

    The error file of an earlier output is left to ``guard``. Any other file is left alone.
    """
    path = output.with_name(f"{output.stem}.errors.jsonl")
    try:
        with output.open("rb") as lines:
            failed = (line for line in lines if not line.endswith(b'"error": null}\n'))
            first = next(failed, None)
            if path.exists() and not _is_error_file(path):
                if first:
                    note(f"The failed requests get no file of their own, because {path} exists.")
                return None
            if first is None:
                guard.remove(path)
                return None
            with guard.replacing(path) as part, part.open("wb") as errors:
                errors.writelines(chain([first], failed))
    except OSError as error:
        note(f"{path} cannot be written: {error.strerror or error}.")
        return None
    return path


def _is_error_file(path: Path) -> bool:
    with path.open("rb") as file:
        start = file.readline(2**16)
    return start.startswith(b'{"id": "batch_req_') and b'"response": null' in start
