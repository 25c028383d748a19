"""Validate the options of ``submit`` and convert them to request fields, before a node starts."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.comparison import (
    ABSOLUTE_UNIT,
    MAX_ABSOLUTE,
    MAX_RELATIVE,
    RELATIVE_UNIT,
)
from p2pfleet.core.model.job import NORMAL, PRIORITIES
from p2pfleet.core.model.labels import OTHER, PURPOSE_MAX, Labels
from p2pfleet.jobs.submit.effort import deadline_at
from p2pfleet.jobs.submit.input_files import check_file, input_files

MAX_MODEL_BYTES = 2 * 2**30
MAX_NAME_CHARS = 64
INPUTS_NAMED = 10_000
MAX_OUTPUT_CHARS = 256
HEADROOM = 2
"""Other machines may be so many times slower than this one before a unit meets its time limit."""
VOLUNTEER_MEMORY_MB, VOLUNTEER_CPU_S = 2048, 3600
"""What a volunteer with the default configuration gives one unit."""
_NUMBER = r"([0-9]{1,20}(?:\.[0-9]{0,20})?(?:[eE][+-]?[0-9]{1,3})?)"
_TOLERANCE_TEXT = re.compile(rf"(.+)={_NUMBER},{_NUMBER}", re.ASCII)
_SHARE_TEXT = re.compile(rf"{_NUMBER} ?(%?)", re.ASCII)
AMBIGUOUS_SHARE = Decimal("0.1")
"""From here on, a number without a per cent sign may well have been meant as a percentage."""
_PEER_TEXT = re.compile(r"12D3Koo[1-9A-HJ-NP-Za-km-z]{45}")
_SPLIT_TEXT = re.compile(r"[0-9]{1,2}(:[1-9][0-9]{0,11})?", re.ASCII)


def make_request(
    model: Path, inputs: Sequence[Path], *, rows: Path | None = None, **terms: Any
) -> dict[str, Any]:
    """Check the files and options of ``submit`` as far as that needs no node.

    Args:
        model: The ONNX file.
        inputs: Files, folders or patterns.
        rows: A row index that the caller made for these inputs.
        **terms: The arguments of :func:`check_terms`.

    Returns:
        The fields of a ``SubmitRequest``. Unused fields that a node of release 0.1.0 would reject
        are left out.

    Raises:
        P2pfleetError: A file is missing, empty or too large, or the terms cannot be met.
    """
    check_file(model, "the model")
    if model.stat().st_size > MAX_MODEL_BYTES:
        raise usage_error(
            f"the model {model} is larger than 2 GiB, the limit for an ONNX file.",
            "Publish a smaller model.",
        )
    fields = check_terms(**terms)
    files = input_files(inputs)
    return {
        "model": str(model.absolute()),
        # The names of very many would not fit through a node's control socket: it looks itself.
        "inputs": [
            str(one.absolute()) for one in (files if len(files) <= INPUTS_NAMED else inputs)
        ],
        **fields,
        "name": fields["name"] or _name_of(model),
        **({} if rows is None else {"rows": str(rows.absolute())}),
    }


def check_terms(
    *,
    name: str | None = None,
    split: str | None = None,
    quorum: int | None = None,
    confidence: float | None = None,
    assume_faulty: float | None = None,
    replicas_max: int | None = None,
    exact: bool = False,
    tolerances: Sequence[str] = (),
    model_class: str = "any",
    purpose: str = "",
    licence: str = "",
    subject: str = OTHER,
    private: bool = False,
    volunteers: str | None = None,
    key_delegate: str | None = None,
    priority: str = PRIORITIES[NORMAL],
    deadline: str | None = None,
    unit_seconds: float | None = None,
    columns: str | None = None,
    max_wrong: float | str | None = None,
    **limits: Any,
) -> dict[str, Any]:
    """Check the options of ``submit`` that do not depend on the model or the inputs.

    Args:
        **limits: Other fields of ``SubmitRequest``. ``memory_mb``, ``cpu_s``, ``output_mb`` and
            ``lease_s`` are fitted from the trial if they are absent or ``None``.

    Returns:
        The corresponding fields of a ``SubmitRequest``; ``name`` may be ``None``.

    Raises:
        P2pfleetError: The terms are invalid or contradict each other.
    """
    if split is not None and not _SPLIT_TEXT.fullmatch(split):
        raise usage_error(
            f"{split[:80]!r} is not a valid split.",
            "Write AXIS or AXIS:SIZE, as in --split 0:50 for units of 50 rows.",
        )
    if unit_seconds is not None and ":" in (split or ""):
        raise usage_error(
            f"--split {split} and --unit-seconds both set the size of a unit.",
            "Omit one of them, or give --split only the axis.",
        )
    check_seconds(unit_seconds, limits.get("cpu_s"))
    if deadline is not None:
        deadline_at(deadline, round(time.time() * 1000))
    _check_stop(quorum, confidence, assume_faulty, replicas_max)
    if exact and tolerances:
        raise usage_error("--exact and --tolerance cannot be combined.", "Use only one of them.")
    if not 1 <= len(model_class) <= MAX_NAME_CHARS or not model_class.isprintable():
        raise usage_error(
            f"{model_class[:80]!r} is not a valid model class.",
            f"Give 1 to {MAX_NAME_CHARS} printable characters.",
        )
    _check_labels(purpose, licence)
    if max_wrong is not None:
        limits["max_wrong"] = check_max_wrong(max_wrong, limits.get("audit"))
    for key, value in (
        *limits.items(),
        ("confidence", confidence),
        ("assume-faulty", assume_faulty),
        ("unit-seconds", unit_seconds),
    ):
        if value is not None and not math.isfinite(value):
            option = "window" if key == "window_s" else key.replace("_", "-")
            raise usage_error(
                f"--{option} {value} is not a finite number.", "See 'p2pfleet submit --help'."
            )
    if name is not None and (not 1 <= len(name) <= MAX_NAME_CHARS or not name.isprintable()):
        raise usage_error(
            f"{name[:80]!r} is not a valid job name.",
            f"Give 1 to {MAX_NAME_CHARS} printable characters.",
        )
    return {
        "name": name,
        "quorum": quorum,
        "confidence": confidence,
        "assume_faulty": assume_faulty,
        "replicas_max": replicas_max,
        # Omitted by default: a node of an earlier release accepts only true or false.
        **({"tolerance": not exact} if exact or tolerances else {}),
        "tolerances": [parse_tolerance(text) for text in tolerances if text],
        "model_class": model_class,
        "purpose": purpose,
        "subject": subject,
        "licence": licence,
        "split": split,
        "private": private,
        "volunteers": [] if volunteers is None else parse_volunteers(volunteers),
        "key_delegate": key_delegate,
        "priority": priority,
        "deadline": deadline,
        "unit_seconds": unit_seconds,
        **({} if columns is None else {"columns": columns}),
        **{key: value for key, value in limits.items() if value is not None},
    }


def check_seconds(unit_seconds: float | None, cpu_s: float | None) -> None:
    """Raise :class:`P2pfleetError` if units of that length would meet their time limit."""
    if unit_seconds is None:
        return
    cpu_s = VOLUNTEER_CPU_S if cpu_s is None else cpu_s
    if not 0.01 <= unit_seconds <= cpu_s / HEADROOM:
        raise usage_error(
            f"Units of {unit_seconds:g} s do not fit a CPU limit of {cpu_s:g} s: another machine "
            f"may be {HEADROOM} times slower.",
            f"Set --unit-seconds to a number from 0.01 to {cpu_s / HEADROOM:g}, or raise --cpu-s.",
        )


def check_max_wrong(asked: float | str, audit: float | None = None) -> float:
    """Return the share that ``--max-wrong`` names: a number, or a text such as 0.1% or 0.001.

    Raises:
        P2pfleetError: It is malformed, ambiguous or out of range, or ``audit`` is given too.
    """
    if audit is not None:
        raise usage_error(
            "--max-wrong and --audit cannot be combined: the bound sets the share of audits.",
            "Use only one of them.",
        )
    share = math.nan if isinstance(asked, str) else asked
    if isinstance(asked, str) and (match := _SHARE_TEXT.fullmatch(asked.strip())):
        number = Decimal(match[1])
        if not match[2] and AMBIGUOUS_SHARE <= number < 100:
            other = f", or {(100 * number).normalize():f}% for the fraction" if number < 1 else ""
            raise usage_error(
                f"--max-wrong is ambiguous: {match[1]} may be a percentage or a fraction.",
                f"Write {match[1]}%{other}.",
            )
        share = float(number / 100 if match[2] else number)
    if not 0 < share < 1:
        raise usage_error(
            f"--max-wrong must be a share above 0 and below 100 %, not {str(asked)[:80]!r}.",
            "Write a percentage such as '0.1%' or a fraction such as 0.001. To check every "
            "result, use --audit 1.",
        )
    return share


def alone_tolerances(arguments: Sequence[str]) -> list[str]:
    """The command line with a value, if an empty one, for every ``--tolerance`` that stands alone.

    What follows one is its value only if it looks like NAME=ABS,REL: else it is a model or an
    input.
    """
    found: list[str] = []
    for index, argument in enumerate(arguments):
        if argument == "--":
            return [*found, *arguments[index:]]
        found.append(argument)
        following = arguments[index + 1] if index + 1 < len(arguments) else ""
        if argument == "--tolerance" and not _TOLERANCE_TEXT.fullmatch(following):
            found[-1] = "--tolerance="
    return found


def parse_tolerance(text: str) -> list[Any]:
    """NAME=ABS,REL as [name, absolute in 1e-12, relative in 1e-9].

    Raises :class:`P2pfleetError` if it is none, too fine to be told, or too wide to mean anything.
    """
    match = _TOLERANCE_TEXT.fullmatch(text)
    if match is None or not 1 <= len(match[1]) <= MAX_OUTPUT_CHARS:
        raise usage_error(
            f"{text[:80]!r} is not a valid tolerance.",
            "Write NAME=ABS,REL as in --tolerance y=1e-6,1e-4, or --tolerance alone.",
        )
    parts = []
    for number, unit, most in (
        (match[2], ABSOLUTE_UNIT, MAX_ABSOLUTE),
        (match[3], RELATIVE_UNIT, MAX_RELATIVE),
    ):
        value = Decimal(number) * unit
        if value > most or value != value.to_integral_value():
            raise usage_error(
                f"{number} cannot be the tolerance of {match[1]!r}.",
                "ABS is at most 1e-3, in steps of 1e-12; REL at most 1e-2, in steps of 1e-9.",
            )
        parts.append(int(value))
    return [match[1], *parts]


def parse_volunteers(text: str) -> list[str]:
    """Peer ids, separated by commas, or one a line of a file (what follows a # is for people).

    Raises :class:`P2pfleetError` if it is neither.
    """
    named = [part.strip() for part in text.split(",")]
    if not all(map(_PEER_TEXT.fullmatch, named)):
        path = Path(text)
        check_file(path, "the list of volunteers")
        try:
            lines = path.read_text("utf-8").splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise usage_error(
                f"the list of volunteers {path} cannot be read: {error}.",
                "Write one peer id per line.",
            ) from error
        named = [part for line in lines if (part := line.partition("#")[0].strip())]
    for part in named:
        if not _PEER_TEXT.fullmatch(part):
            raise usage_error(
                f"--volunteers contains {part[:80]!r}, which is not a peer id.",
                "Write them as `p2pfleet peers` shows them.",
            )
    if not named:
        raise usage_error(
            "--volunteers is empty.", "List at least as many volunteers as the quorum."
        )
    return named


def _check_stop(
    quorum: int | None,
    confidence: float | None,
    assume_faulty: float | None,
    replicas_max: int | None,
) -> None:
    if quorum is not None and confidence is not None:
        raise usage_error("--confidence and --quorum cannot be combined.", "Use only one of them.")
    if assume_faulty is not None and confidence is None:
        raise usage_error("--assume-faulty requires --confidence.", "Give both.")
    needed = 1 if confidence is not None else 2 if quorum is None else quorum
    if replicas_max is not None and replicas_max < needed:
        raise usage_error(
            f"At most {replicas_max} replicas cannot reach a quorum of {needed}.",
            "Raise --replicas-max or lower --quorum.",
        )


def _check_labels(purpose: str, licence: str) -> None:
    try:
        msgspec.convert((purpose, OTHER, ""), Labels)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"{purpose[:80]!a} is not a valid purpose.",
            f"Use one line of at most {PURPOSE_MAX} characters.",
        ) from error
    try:
        msgspec.convert(("", OTHER, licence), Labels)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"{licence[:80]!a} is not an SPDX licence expression.",
            "Write one as in --licence CC-BY-4.0 or --licence 'MIT OR Apache-2.0'.",
        ) from error


def _name_of(model: Path) -> str:
    kept = "".join(char if char.isprintable() else "_" for char in model.stem)
    return kept[:MAX_NAME_CHARS] or "job"
