"""The telemetry recording format: one JSON object per line, in time order.

Each line has ``utc_ms`` (milliseconds since 1970) and any of:

- sensors of ``core/model/energy.py`` by name, each with a value or null (unknown);
- ``kept``: an object of sensors whose values have an unknown age (``fresh=False``);
- ``alive``: a list of ``car``, ``house``, ``machine``;
- ``tariff``: ``{"price": [[start_ms, end_ms, value], ...], "carbon": [...]}``;
- ``plan``: ``{"departs_ms": ..., "trip_km": ...}``, or null for none.

Nothing else is allowed: no topics, names or locations.
"""

import codecs
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import KINDS, Plan, Source, Tariff

MAX_LINE_BYTES = 64 * 1024
MAX_FILE_BYTES = 64 * 1024 * 1024
LATEST_MS = 4_102_444_800_000
_SOURCES: dict[str, Source] = {"car": "car", "house": "house", "machine": "machine"}

Value = float | bool | None


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """What one line tells: heard at ``utc_ms``. ``UNSET``: nothing was said of it."""

    utc_ms: int
    said: dict[str, Value] = {}
    kept: dict[str, Value] = {}
    alive: tuple[Source, ...] = ()
    tariff: Tariff | msgspec.UnsetType = msgspec.UNSET
    plan: Plan | msgspec.UnsetType | None = msgspec.UNSET


def decoded(line: bytes | str) -> Moment:
    """The moment that a line tells. Raises ValueError with a sentence for people."""
    try:
        whole = msgspec.json.decode(line)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise ValueError(f"it is not JSON: {error}") from None
    if not isinstance(whole, dict):
        raise ValueError("it is not an object")
    content: dict[str, Any] = dict(whole)
    utc_ms = content.pop("utc_ms", None)
    if isinstance(utc_ms, float) and utc_ms.is_integer():  # as a data frame writes it
        utc_ms = int(utc_ms)
    if isinstance(utc_ms, bool) or not isinstance(utc_ms, int) or not 0 < utc_ms < LATEST_MS:
        raise ValueError("utc_ms has to be milliseconds since 1970")
    alive, kept = content.pop("alive", []), content.pop("kept", {})
    tariff, plan = content.pop("tariff", msgspec.UNSET), content.pop("plan", msgspec.UNSET)
    if not isinstance(alive, list) or not all(
        isinstance(one, str) and one in _SOURCES for one in alive
    ):
        raise ValueError("alive has to be a list of car, house or machine")
    if not isinstance(kept, dict):
        raise ValueError("kept has to be an object of sensors")
    try:
        if tariff is not msgspec.UNSET:
            _only(tariff, {"price", "carbon"}, "tariff")
            tariff = msgspec.convert(tariff, Tariff)
        if plan is not msgspec.UNSET and plan is not None:
            _only(plan, {"departs_ms", "trip_km"}, "plan")
            plan = msgspec.convert(plan, Plan)
    except msgspec.ValidationError as error:
        raise ValueError(f"tariff or plan: {error}") from None
    return Moment(
        utc_ms=utc_ms,
        said=_values(content),
        kept=_values(kept),
        alive=tuple(_SOURCES[one] for one in alive),
        tariff=tariff,
        plan=plan,
    )


def _only(content: object, keys: set[str], what: str) -> None:
    if isinstance(content, dict) and not set(content) <= keys:
        raise ValueError(f"{what} has {sorted(set(content) - keys)[0]!r}, which is not known")


def _values(content: dict[str, Any]) -> dict[str, Value]:
    for name, value in content.items():
        if name not in KINDS:
            raise ValueError(f"{name!r} is not a sensor")
        if value is None:
            continue
        is_flag = name.startswith("is_")
        if isinstance(value, bool) != is_flag or not isinstance(value, int | float):
            raise ValueError(f"{name} has to be {'true or false' if is_flag else 'a number'}")
    return content


def encoded(moment: Moment) -> bytes:
    """The line of a moment, with the end of the line."""
    whole: dict[str, Any] = {"utc_ms": moment.utc_ms, **moment.said}
    if moment.kept:
        whole["kept"] = moment.kept
    if moment.alive:
        whole["alive"] = moment.alive
    if moment.tariff is not msgspec.UNSET:
        whole["tariff"] = moment.tariff
    if moment.plan is not msgspec.UNSET:
        whole["plan"] = moment.plan
    return msgspec.json.encode(whole) + b"\n"


def moments(paths: Iterable[Path]) -> Iterator[Moment]:
    """What files tell, one after the other, as it was heard.

    A last line that was cut off, as by a power failure, is left out. Raises P2pfleetError with the
    file, the number of the line, and what is wrong with it.
    """
    before = 0
    for path in paths:
        for number, line in _lines(path):
            try:
                moment = decoded(line)
                if moment.utc_ms < before:
                    raise ValueError("it is earlier than the line before")
            except ValueError as error:
                if before and not line.endswith("\n"):
                    break
                raise P2pfleetError(
                    f"{path}, line {number}: {error}.",
                    "Correct or remove this line. See: p2pfleet manual volunteering/telemetry",
                ) from None
            before = moment.utc_ms
            yield moment


def _lines(path: Path) -> Iterator[tuple[int, str]]:
    advice = "Name a recorded day. For their location: p2pfleet manual volunteering/telemetry"
    try:
        if not path.is_file():
            raise P2pfleetError(f"There is no file {path}.", advice)
        if path.stat().st_size > MAX_FILE_BYTES:
            raise P2pfleetError(f"{path} has more than 64 MiB.", advice)
        with path.open("rb") as head:
            is_utf16 = head.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        # An invalid byte is replaced, and then reported with its line.
        with path.open(encoding="utf-16" if is_utf16 else "utf-8-sig", errors="replace") as file:
            number = 0
            while line := file.readline(MAX_LINE_BYTES + 1):
                number += 1
                if len(line) > MAX_LINE_BYTES:
                    trouble = f"{path}, line {number}: it has more than 64 KiB."
                    raise P2pfleetError(trouble, advice)
                if line.strip():
                    yield number, line
    except OSError as error:
        raise P2pfleetError(f"{path} cannot be read: {error.strerror}.", advice) from None
