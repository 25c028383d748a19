"""Build a request from keyword arguments and files, before a node starts.

The command line and the Python API both call :func:`request_from` with Python values.
"""

import difflib
import re
import time
from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.comparison import (
    ABSOLUTE_UNIT,
    MAX_ABSOLUTE,
    MAX_RELATIVE,
    RELATIVE_UNIT,
    OutputTolerance,
)
from p2pfleet.core.rules.terms import QUORUM
from p2pfleet.publishing.records.effort import deadline_at
from p2pfleet.publishing.records.input_files import check_file, input_files
from p2pfleet.publishing.records.request import FIELDS, TERMS, SubmitRequest
from p2pfleet.publishing.records.term_groups import (
    MAX_NAME_CHARS,
    TRUSTED,
    VOLUNTEER_CPU_S,
    check_name,
    wrong_share,
)

MAX_MODEL_BYTES = 2 * 2**30
INPUTS_NAMED = 10_000
MAX_OUTPUT_CHARS = 256
HEADROOM = 2
"""The factor by which a volunteer may be slower than this machine without a unit timing out."""
NUMBER = r"([0-9]{1,20}(?:\.[0-9]{0,20})?(?:[eE][+-]?[0-9]{1,3})?)"
_SHARE_TEXT = re.compile(rf"{NUMBER} ?(%?)", re.ASCII)
AMBIGUOUS_SHARE = Decimal("0.1")
"""A share of at least this value without a per cent sign may have been meant as a percentage."""
_SPLIT_TEXT = re.compile(r"[0-9]{1,2}(:[1-9][0-9]{0,11})?", re.ASCII)
_REPLACES = {
    "quorum": ("confidence", "assume_faulty"),
    "confidence": ("quorum",),
    "audit": ("max_wrong",),
    "max_wrong": ("audit",),
}


def request_from(terms: Mapping[str, Any], **fields: Any) -> SubmitRequest:
    """Return a request without files. A value of ``None`` counts as not given.

    Args:
        terms: Values by the keywords of ``TERMS``.
        **fields: Other fields of the request, such as ``name`` and ``split``.

    Raises:
        P2pfleetError: A keyword is unknown, a value has the wrong type or is out of range, or two
            contradict each other.
    """
    for word in terms:
        if word not in TERMS:
            near = difflib.get_close_matches(word, sorted(TERMS), 1)
            meant = f"Did you mean {near[0]!r}?" if near else "See help(p2pfleet.Terms)."
            raise usage_error(f"unknown job term {word!r}.", meant)
    values = {word: value for word, value in {**terms, **fields}.items() if value is not None}
    values |= _comparison(values.pop("exact", False), values.pop("tolerance", None))
    if isinstance(values.get("max_wrong"), str):
        values["max_wrong"] = parse_share(values["max_wrong"])
    for word, value in values.items():
        try:
            values[word] = msgspec.convert(value, FIELDS[word].type, from_attributes=True)
        except msgspec.ValidationError as error:
            raise usage_error(
                f"{word} cannot be {value!r:.80}: {error}.", "See help(p2pfleet.Terms)."
            ) from error
    if "name" in values:
        check_name(values["name"], "job name")
    _check_split(values.get("split"), values.get("unit_seconds"))
    return SubmitRequest().changed(**values)


def merged(usual: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the terms ``own``, plus the defaults in ``usual`` that they do not set or replace."""
    dropped = {word for given in own for word in _REPLACES.get(given, ())}
    return {**{word: usual[word] for word in usual if word not in dropped}, **own}


def check_complete(request: SubmitRequest) -> None:
    """Check what depends on the time, or on a term that a later :func:`merged` could still add.

    Raises:
        P2pfleetError: The terms cannot be met.
    """
    for word in ("key_delegate", "volunteers"):
        if getattr(request.privacy, word) and not request.privacy.private:
            raise usage_error(
                f"{option(word)} applies only to a private job.", f"Add {option('private', True)}."
            )
    if request.privacy.private and request.schedule.shards not in (None, 1):
        raise usage_error(
            "A private job cannot be split into shards: every volunteer must be connected to the "
            "publisher.",
            f"Omit {option('shards')}.",
        )
    if request.checking.quorum == TRUSTED and not (
        request.checking.weighted and request.checking.audit != 0
    ):
        raise usage_error(
            f"{option('quorum', TRUSTED)} applies only to a task, such as embed, that is audited "
            "and not detached: this machine must test the volunteers while they work.",
            f"Omit it, and {QUORUM} volunteers must agree on each unit.",
        )
    if request.limits.deadline is not None:
        deadline_at(request.limits.deadline, round(time.time() * 1000))
    cpu_s, unit_s = request.limits.cpu_s or VOLUNTEER_CPU_S, request.reading.unit_seconds
    if unit_s is not None and not 0.01 <= unit_s <= cpu_s / HEADROOM:
        raise usage_error(
            f"Units of {unit_s:g} s do not fit a CPU limit of {cpu_s:g} s: another "
            f"machine may be {HEADROOM} times slower.",
            f"Set {option('unit_seconds')} to a number from 0.01 to {cpu_s / HEADROOM:g}, or raise "
            f"{option('cpu_s')}.",
        )


def with_files(
    request: SubmitRequest, model: Path, inputs: Sequence[Path], name: str = "", **fields: Any
) -> SubmitRequest:
    """Add the ONNX file and the input files, folders or patterns to a request.

    Args:
        name: The job's name if the request has none. The default is the model's file name.
        **fields: Further fields, such as those of a task.

    Raises:
        P2pfleetError: A file is missing, empty or too large.
    """
    check_file(model, "the model")
    if model.stat().st_size > MAX_MODEL_BYTES:
        raise usage_error(
            f"the model {model} is larger than 2 GiB, the limit for an ONNX file.",
            "Publish a smaller model.",
        )
    files = input_files(inputs)
    # The names of very many files would not fit through the control socket: the node lists them.
    paths = tuple(str(one.absolute()) for one in (files if len(files) <= INPUTS_NAMED else inputs))
    name = "".join(char if char.isprintable() else "_" for char in name or model.stem)
    name = request.name or name[:MAX_NAME_CHARS] or "job"
    return request.changed(model=str(model.absolute()), inputs=paths, name=name, **fields)


def parse_share(text: str) -> float:
    """Read a percentage or a fraction. Raises :class:`P2pfleetError` if invalid or ambiguous."""
    match = _SHARE_TEXT.fullmatch(text.strip())
    if match is None:
        raise wrong_share(text)
    number = Decimal(match[1])
    if not match[2] and AMBIGUOUS_SHARE <= number < 100:
        other = f", or {(100 * number).normalize():f}% for the fraction" if number < 1 else ""
        raise usage_error(
            f"{option('max_wrong')} is ambiguous: {match[1]} may be a percentage or a fraction.",
            f"Write {match[1]}%{other}.",
        )
    return float(number / 100 if match[2] else number)


def _comparison(exact: object, tolerance: Any) -> dict[str, Any]:
    """Convert the keywords ``exact`` and ``tolerance`` to the request's fields."""
    if exact and tolerance:
        raise usage_error(
            f"{option('exact')} and {option('tolerance')} cannot be combined.",
            "Use only one of them.",
        )
    if exact or isinstance(tolerance, bool):
        return {"tolerance": tolerance is True}
    try:
        pairs = () if tolerance is None else tolerance.items()
        tolerances = tuple(_tolerance(str(name), *pair) for name, pair in pairs)
    except (AttributeError, TypeError, ValueError) as error:
        raise usage_error(
            f"tolerance cannot be {tolerance!r:.80}.",
            "Give True, or {'output': (absolute, relative)} as in {'y': (1e-6, 1e-4)}.",
        ) from error
    return {"tolerance": True, "tolerances": tolerances} if tolerances else {}


def _tolerance(name: str, absolute: float | Decimal, relative: float | Decimal) -> OutputTolerance:
    if not 1 <= len(name) <= MAX_OUTPUT_CHARS:
        raise usage_error(
            f"{name[:80]!r} is not a valid output name for a tolerance.",
            f"Give 1 to {MAX_OUTPUT_CHARS} characters.",
        )
    steps = []
    for number, unit, most in (
        (absolute, ABSOLUTE_UNIT, MAX_ABSOLUTE),
        (relative, RELATIVE_UNIT, MAX_RELATIVE),
    ):
        # The shortest decimal form of a float is the number that the caller wrote.
        value = (number if isinstance(number, Decimal) else Decimal(repr(float(number)))) * unit
        if value != value.to_integral_value() or not 0 <= value <= most:
            raise usage_error(
                f"{number} cannot be the tolerance of {name!r}.",
                "The absolute one is at most 1e-3, in steps of 1e-12; the relative one at most "
                "1e-2, in steps of 1e-9.",
            )
        steps.append(int(value))
    return OutputTolerance(name, *steps)


def _check_split(split: str | None, unit_seconds: float | None) -> None:
    if split is not None and not _SPLIT_TEXT.fullmatch(split):
        raise usage_error(
            f"{split[:80]!r} is not a valid split.",
            f"Write AXIS or AXIS:SIZE, as in {option('split', '0:50')} for units of 50 rows.",
        )
    if unit_seconds is not None and ":" in (split or ""):
        raise usage_error(
            f"{option('split', split)} and {option('unit_seconds')} both set the size of a unit.",
            f"Omit one of them, or give {option('split')} only the axis.",
        )
