"""The words in which a program says how its units are run and compared: those of ``submit``."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypedDict

import msgspec

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.labels import SUBJECTS
from p2pfleet.jobs.submit.request import make_request
from p2pfleet.jobs.submit.submission import SubmitRequest, stop_of


class Terms(TypedDict, total=False):
    """What may be asked of a job. ``p2pfleet submit --help`` explains each with its default.

    quorum: so many volunteers have to agree on a unit (default: 2); or
    confidence: how sure to be of each unit, from 0.5 to below 1, as 0.999;
    assume_faulty: with it, the share of volunteers taken for faulty (default: 0.1);
    replicas_max: a unit is given up after so many executions;
    exact: compare outputs byte for byte (default: floats within a tolerance, integers exactly);
    tolerance: ``{"output": (absolute, relative)}`` sets the tolerance of these outputs; ``True``
        is the default, and ``False`` means ``exact=True``;
    audit: the share of units that the publisher executes again before results are settled
        (default: 10 % of a small job, falling to 2 % of a large one); 0 turns the sample off;
    ringers: how many hidden units are executed here beforehand;
    model_class: the kind of work, by which records of volunteers are kept;
    memory_mb, cpu_s, output_mb: what one unit may take (MiB, seconds, MiB);
    lease_s, window_s: how long a volunteer may hold a unit, and waits for others (seconds);
    shards: in how many parts the units are worked on;
    expires_h: when volunteers may forget the job (hours);
    priority: ``"low"``, ``"normal"`` or ``"high"`` among your own jobs;
    deadline: nobody computes after it: ``"6h"``, or ``"2027-03-01T18:00"``;
    budget: volunteers execute units so many times at most, over the whole job;
    strict: refuse what would otherwise be warned of;
    purpose, subject, licence: what volunteers are told of the job;
    private: inputs and outputs are encrypted, and only who runs a unit can read it;
    volunteers: with it, the peer ids of those who may;
    key_delegate: with it, the peer id of a volunteer that gives out keys while this machine is
        away, and can read everything;
    resume: go on with the same job if it was published before and is not finished (``publish``).
    """

    quorum: int
    confidence: float
    assume_faulty: float
    replicas_max: int
    exact: bool
    tolerance: bool | Mapping[str, tuple[float, float]]
    audit: float
    ringers: int
    model_class: str
    memory_mb: int
    cpu_s: float
    output_mb: int
    lease_s: float
    window_s: float
    shards: int
    expires_h: float
    priority: str
    deadline: str
    budget: int
    strict: bool
    purpose: str
    subject: str
    licence: str
    private: bool
    volunteers: Sequence[str]
    key_delegate: str
    resume: bool


WORDS = frozenset(Terms.__annotations__)
_OPTION = re.compile(r"--([a-z]+(?:-[a-z]+)*)")
_ARGUMENTS = {
    "window": "window_s", "split": "split", "unit-seconds": "unit_seconds", "name": "name",
    "data-dir": "data_dir",
}  # fmt: skip


def checked_terms(terms: Mapping[str, Any]) -> dict[str, Any]:
    """The same terms. Raises :class:`P2pfleetError` for a word that is none, for a value of the
    wrong type, and for terms that contradict each other."""
    for word in terms:
        if word not in WORDS:
            near = difflib.get_close_matches(word, sorted(WORDS), 1)
            meant = f"{near[0]!r} may be meant" if near else "help(p2pfleet.Terms) lists them"
            raise _wrong(f"{word!r} is no term of a job.", f"{meant[0].upper()}{meant[1:]}.")
    plain = {word: value for word, value in terms.items() if word not in ("exact", "tolerance")}
    try:
        request = msgspec.convert(
            {"model": "", "inputs": [], "name": "", **plain}, SubmitRequest, strict=True
        )
    except msgspec.ValidationError as error:
        word = str(error).rpartition("`$.")[2].rstrip("`")
        problem = str(error).partition(" - at")[0]
        raise _wrong(f"{word} cannot be {terms.get(word)!r}: {problem}.", "Correct it.") from error
    _tolerances(terms.get("tolerance", False))
    if request.subject not in SUBJECTS:
        raise _wrong(
            f"{request.subject!r} is no subject of a job.", f"Choose one of {', '.join(SUBJECTS)}."
        )
    stop_of(request)
    return dict(terms)


def merged(usual: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """``own`` terms, and the ``usual`` ones where they say nothing else."""
    instead = {"quorum": ("confidence", "assume_faulty"), "confidence": ("quorum",)}
    dropped = {word for given in own for word in instead.get(given, ())}
    return {**{word: usual[word] for word in usual if word not in dropped}, **own}


def request_fields(
    model: Path,
    inputs: Sequence[Path],
    terms: Mapping[str, Any],
    *,
    name: str | None,
    split: str | None = None,
    unit_seconds: float | None = None,
) -> dict[str, Any]:
    """The fields of a :class:`SubmitRequest`, checked as the command line does it."""
    others = {word: value for word, value in terms.items() if word != "tolerance"}
    if "volunteers" in others:
        others["volunteers"] = ",".join(others["volunteers"]) or None
    if terms.get("tolerance") is False:
        others["exact"] = True
    tolerances = _tolerances(terms.get("tolerance", False))
    return make_request(
        model, inputs, name=name, split=split, unit_seconds=unit_seconds, tolerances=tolerances,
        **others,
    )  # fmt: skip


def _tolerances(asked: Any) -> list[str]:
    """As ``--tolerance`` has them."""
    if asked is False:
        return []
    if asked is True:
        return [""]
    try:
        return [
            f"{name}={float(absolute)!r},{float(relative)!r}"
            for name, (absolute, relative) in asked.items()
        ]
    except (AttributeError, TypeError, ValueError) as error:
        raise _wrong(
            f"tolerance cannot be {asked!r}.",
            "Give True, or {'output': (absolute, relative)} as in {'y': (1e-6, 1e-4)}.",
        ) from error


class UnitFailed(P2pfleetError):
    """A unit has no answer: volunteers could not run it, or did not agree; the message says why."""


def in_python(error: P2pfleetError) -> P2pfleetError:
    """The same error for somebody who writes Python: options are arguments here.

    A new exception, so that its traceback begins where the program called us.
    """

    def argument(match: re.Match[str]) -> str:
        word = match[1].replace("-", "_")
        return word if word in WORDS else _ARGUMENTS.get(match[1], match[0])

    kind = UnitFailed if isinstance(error, UnitFailed) else P2pfleetError
    message, advice = (_OPTION.sub(argument, text) for text in (error.message, error.advice))
    return kind(message, advice, error.code)


def _wrong(message: str, advice: str) -> P2pfleetError:
    return P2pfleetError(message, advice, ExitCode.USAGE)
