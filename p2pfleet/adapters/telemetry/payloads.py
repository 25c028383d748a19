"""Parse sensor values from numbers, text and JSON. Unreadable values count as unknown."""

import re
from typing import Any

import msgspec

MAX_PAYLOAD_BYTES = 4096
MAX_POINTER_PARTS = 8
_NUMBER = re.compile(r"[+-]?(\d{1,32}(\.\d{0,32})?|\.\d{1,32})([eE][+-]?\d{1,3})?", re.ASCII)

YES = ("true", "yes", "on", "1")
NO = ("false", "no", "off", "0")


class Field(msgspec.Struct, frozen=True):
    """One thing that a topic tells: which sensor, and how to read it.

    A number is multiplied with ``scale``, then ``offset`` is added. A flag is yes by ``yes`` and no
    by ``no`` (any case), or by ``yes_from`` <= number <= ``yes_to``; any other is unknown.
    ``invert`` turns either round. ``pointer`` (RFC 6901) picks a part of JSON. The sensor
    ``"plan"`` is the time of the next departure, in seconds since 1970 or as ISO 8601.

    ``zero_is_unknown``: the source sends 0 when it has no value. ``while_yes`` names a flag: the
    value is current only while that flag is yes, so only then does a heartbeat refresh it.
    ``is_cached``: at other times the source repeats an old value, which is ignored.
    """

    topic: str
    sensor: str
    scale: float = 1.0
    offset: float = 0.0
    invert: bool = False
    yes: tuple[str, ...] = YES
    no: tuple[str, ...] = NO
    yes_from: float | None = None
    yes_to: float = float("inf")
    pointer: str = ""
    zero_is_unknown: bool = False
    while_yes: str = ""
    is_cached: bool = False


def check_pointer(pointer: str) -> None:
    """Raise ValueError if this is not a JSON pointer that is followed here."""
    if pointer and (not pointer.startswith("/") or pointer.count("/") > MAX_POINTER_PARTS):
        raise ValueError(
            f"{pointer!r} is not a JSON pointer: it must start with / and have at most "
            f"{MAX_POINTER_PARTS} parts, as in /status/soc"
        )


def scalar(payload: bytes, pointer: str = "") -> str | None:
    """What a message says, as text without quotes; ``None`` if it says nothing that can be read.

    A bare JSON object stands for its ``value``, as some publishers wrap one.
    """
    if not payload or len(payload) > MAX_PAYLOAD_BYTES:
        return None
    try:
        text = payload.decode().strip()
        if not pointer and text[:1] not in ('"', "{"):
            return text or None
        value: Any = msgspec.json.decode(text)
    except UnicodeDecodeError, msgspec.DecodeError, RecursionError, ValueError:
        return None
    return plain(_pointed(value, pointer or "/value") if isinstance(value, dict | list) else value)


def plain(value: object) -> str | None:
    """A JSON value as text: ``true``, a number, or a string; ``None`` for all else."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    return value.strip() or None if isinstance(value, str) else None


def _pointed(value: Any, pointer: str) -> Any:
    for part in pointer.split("/")[1:]:
        key = part.replace("~1", "/").replace("~0", "~")
        if isinstance(value, dict):
            value = value.get(key)
        elif isinstance(value, list) and key.isascii() and key.isdigit() and len(key) < 5:
            value = value[int(key)] if int(key) < len(value) else None
        else:
            return None
    return value


def number(text: str | None) -> float | None:
    """The number that a text is; ``None`` if it is none, or not finite."""
    if text is None or _NUMBER.fullmatch(text) is None:
        return None
    value = float(text)
    return value if abs(value) < float("inf") else None


def said(field: Field, payload: bytes) -> float | bool | None:
    """What a message says of a field's sensor, in the sensor's unit; ``None``: not known."""
    return meant(field, scalar(payload, field.pointer))


def meant(field: Field, text: str | None) -> float | bool | None:
    """The same of a text that was already taken out of its message."""
    if text is None:
        return None
    if not field.sensor.startswith("is_"):
        value = number(text)
        if value is None or (value == 0 and field.zero_is_unknown):
            return None
        value = value * field.scale + field.offset
        return -value if field.invert else value
    flag = _flag(field, text)
    return flag if flag is None else flag != field.invert


def _flag(field: Field, text: str) -> bool | None:
    value = number(text)
    if field.yes_from is not None:
        return None if value is None else field.yes_from <= value <= field.yes_to
    word = text.lower()
    if value is not None and value == int(value):
        word = str(int(value))
    if any(word == one.lower() for one in field.yes):
        return True
    return False if any(word == one.lower() for one in field.no) else None
