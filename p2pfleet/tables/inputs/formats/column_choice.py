"""Decide which columns of a table feed which inputs of a model."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

import pyarrow as pa

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.ports.sandbox import TensorSpec
from p2pfleet.tables.inputs.bundles import describe
from p2pfleet.tables.inputs.formats.cells import element_type, is_numeric, is_text, parse_list
from p2pfleet.tables.inputs.formats.columnar import UNNAMED_INDEX
from p2pfleet.tables.inputs.formats.spelling import MISSING, is_number
from p2pfleet.tables.inputs.formats.table import Table, listed

Choice = dict[str, list[str]]
"""The columns of each input, in order."""

_SAMPLE_CELLS = 50
_IDENTIFIER = re.compile(
    r"(?i:(.*[ _.-])?id|id[ _].*|idx|index|row|name|unnamed: \d+)|.*[a-z]I[dD]"
)
_TARGET = re.compile(r"labels?|targets?|class", re.IGNORECASE)
_ZERO_PADDED = re.compile(r"0\d+")


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A column that holds numbers; ``length`` is their count in a list, None for a single one."""

    name: str
    length: int | None
    is_identifier: bool
    is_text: bool


def exact_choice(table: Table, specs: Sequence[TensorSpec]) -> Choice | None:
    """Return the columns of a Parquet file that needs neither a guess nor a conversion.

    It goes before any guess, so that such a file always gives the same units.
    """
    if table.format != "parquet":
        return None
    stored = zip(table.stored_names, table.schema.names, strict=True)
    names = {old: new for old, new in stored if not UNNAMED_INDEX.fullmatch(old)}
    if all(spec.name in names for spec in specs):
        choice = {spec.name: [names[spec.name]] for spec in specs}
    elif len(specs) == 1 and len(specs[0].shape) == 2 and names:
        choice = {specs[0].name: list(names.values())}
    else:
        return None
    for spec in specs:
        wanted = pa.type_for_alias(spec.dtype)
        if any(element_type(table.schema.field(one).type) != wanted for one in choice[spec.name]):
            return None
    return choice


def choose_columns(
    table: Table,
    sample: pa.RecordBatch,
    specs: Sequence[TensorSpec],
    asked: str | tuple[str, ...] | None,
) -> Choice:
    """Choose by ``--columns``, else by the inputs' names, else by counting numeric columns.

    Raises:
        P2pfleetError: No choice fits the model, or several do.
    """
    if asked is not None:
        return _as_asked(table, sample, specs, asked)
    named = {spec.name: table.find(spec.name) for spec in specs}
    if len(specs) != 1:
        missing = [name for name, found in named.items() if len(found) != 1]
        if missing:
            raise usage_error(
                f"{table.name} has no column for the model's input {listed(missing)}.",
                f"It has {listed(table.schema.names)}. Rename them, or give one column for each "
                f"of {listed(list(named))} with {option('columns', 'A,B')}.",
            )
        return named
    (spec,) = specs
    exact = exact_choice(table, specs)
    if exact and _fits(_candidates(table, sample, exact[spec.name]), spec):
        return exact
    own = _candidates(table, sample, named[spec.name])
    # A column "x" beside "y" and "z" is one feature, even if the input is also named "x".
    if len(own) == 1 and (own[0].length is not None or _fits(own, spec)):
        return named
    numeric = _candidates(table, sample, table.schema.names)
    usable = [one for one in numeric if not one.is_identifier]
    features = [one for one in usable if not _TARGET.fullmatch(one.name)]
    options = [[one for one in features if one.length is not None], features]
    if table.format in ("parquet", "arrow"):
        options.insert(1, [one for one in features if not one.is_text])
    for columns in options:
        lists = sum(one.length is not None for one in columns)
        if _fits(columns, spec) and (not lists or len(columns) == 1 or _width(spec) is not None):
            return {spec.name: [one.name for one in columns]}
    if len(named[spec.name]) == 1 and (not own or len(numeric) == 1):
        return named  # its rows say what is wrong
    raise _undecided(table, spec, numeric, features)


def _as_asked(
    table: Table, sample: pa.RecordBatch, specs: Sequence[TensorSpec], asked: str | tuple[str, ...]
) -> Choice:
    order: list[str] = table.schema.names
    names: list[str] = []
    if isinstance(asked, str):
        asked = (asked,) if table.find(asked) else tuple(asked.split(","))
    for part in asked:
        first, colon, last = part.partition(":")
        if not colon or table.find(part):
            names.append(table.column(part))
            continue
        start, stop = order.index(table.column(first)), order.index(table.column(last))
        names += order[start : stop + 1] if start <= stop else order[stop : start + 1][::-1]
    if len(specs) == 1:
        found = _candidates(table, sample, names)
        single = len(found) == len(names) and all(one.length is None for one in found)
        if not single or _fits(found, specs[0]):
            return {specs[0].name: names}
    elif len(names) == len(specs):
        return {spec.name: [name] for spec, name in zip(specs, names, strict=True)}
    wants = ", ".join(f"{spec.name!r} {describe(spec.dtype, spec.shape)}" for spec in specs[:8])
    count = len(specs) if len(specs) != 1 else _width(specs[0]) or "a list column"
    raise usage_error(
        f"{option('columns')} selects {len(names)} of the columns of {table.name}, but the model "
        f"takes {wants}.",
        f"Select {count}, in the model's order.",
    )


def _width(spec: TensorSpec) -> int | None:
    """Return how many numbers a row has, if the model fixes that."""
    fixed = [axis for axis in spec.shape[1:] if axis is not None]
    return prod(fixed) if len(fixed) == len(spec.shape[1:]) else None


def _fits(columns: Sequence[_Candidate], spec: TensorSpec) -> bool:
    count = sum(1 if one.length is None else one.length for one in columns)
    return bool(columns) and _width(spec) in (None, count)


def _candidates(table: Table, sample: pa.RecordBatch, names: Sequence[str]) -> list[_Candidate]:
    found = (_candidate(table, name, sample.column(name)) for name in names)
    return [one for one in found if one is not None]


def _candidate(table: Table, name: str, column: pa.Array) -> _Candidate | None:
    element = element_type(column.type)
    if not is_numeric(element) and not is_text(element):
        return None
    flat = getattr(column, "storage", column).drop_null()[:_SAMPLE_CELLS]
    lengths: list[int] = []
    if flat.type != element:
        for row in range(len(flat)):
            cell = flat[row : row + 1]
            while hasattr(cell, "value_lengths"):
                cell = cell.flatten()
            lengths.append(len(cell))
        while hasattr(flat, "value_lengths"):
            flat = flat.flatten()
    texts: list[str] = []
    if is_text(element):
        texts = [text.strip() for text in flat.drop_null()[:_SAMPLE_CELLS].to_pylist()]
        texts = [text for text in texts if text.lower() not in MISSING]
        lists = [parsed[1] for text in texts if text[0] == "[" and (parsed := parse_list(text))]
        if 2 * len(lists) > len(texts):
            lengths, texts = list(map(len, lists)), [one[0] for one in lists if one]
        if not texts or 2 * sum(map(is_number, texts)) < len(texts):
            return None
    # pandas writes its index to CSV as a first column without a name.
    unnamed = name == table.schema.names[0] == "column_1" and not table.find("column_2")
    is_identifier = not lengths and (
        name in table.index
        or (unnamed and len(table.schema) > 1)
        or _IDENTIFIER.fullmatch(name) is not None
        or any(map(_ZERO_PADDED.fullmatch, texts))
    )
    length = max(lengths, key=lengths.count) if lengths else None
    return _Candidate(name, length, is_identifier, is_text(element))


def _undecided(
    table: Table, spec: TensorSpec, numeric: Sequence[_Candidate], features: Sequence[_Candidate]
) -> P2pfleetError:
    width = _width(spec)
    wants = f"the model's input {spec.name!r} is {describe(spec.dtype, spec.shape)}"
    if not numeric:
        return usage_error(
            f"{table.name} has no column of numbers, and {wants}.",
            f"Its columns are {listed(table.schema.names)}. For texts, use 'p2pfleet embed' or "
            "'p2pfleet classify'.",
        )
    shown = features if width is not None and len(features) > width else numeric
    names = [one.name for one in shown]
    lists = [one.name for one in shown if one.length is not None]
    sizes = "".join(f"; {one.name!r} has {one.length} in a row" for one in shown[:4] if one.length)
    example = lists[:1] or names[:width]
    if not lists and width is not None and len(names) < width:
        others = [name for name in table.schema.names if name not in names]
        advice = f"The model needs {width}."
        advice += f" These hold no numbers: {listed(others)}." if others else ""
    else:
        order: list[str] = table.schema.names
        adjacent = order[order.index(example[0]) :][: len(example)] == example
        text = f"{example[0]}:{example[-1]}" if adjacent and example[6:] else ",".join(example)
        advice = f"Choose the columns in the model's order, as in {option('columns', text)}."
    return usage_error(
        f"{table.name} has {len(names)} numeric column{'s' if len(names) > 1 else ''} "
        f"({listed(names)}{sizes}), but {wants}.",
        advice,
    )
