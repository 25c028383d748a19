"""The messages that a tab may send (``protocol/tab-connection.md``)."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

VERSION: Final = 1
TEXT_MAX_CHARS: Final = 8192
CALL_ITEMS_MAX: Final = 256

Number = Annotated[int, Meta(ge=0, lt=2**53)]
Numbers = Annotated[tuple[Number, ...], Meta(min_length=1, max_length=CALL_ITEMS_MAX)]


class Violation(Exception):
    """A tab broke the protocol. The message says how."""


class _Message(msgspec.Struct, frozen=True, tag_field="type", tag=str.lower):
    pass


class Hello(_Message, frozen=True):
    """The first message. ``build`` names the script that the page was served with."""

    version: Number
    memory: Number
    download: Number
    ready: bool
    secret: Annotated[str, Meta(max_length=512)] = ""
    build: Annotated[str, Meta(max_length=64)] = ""


class Beat(_Message, frozen=True):
    """A sign of life, and whether the tab computes now."""

    ready: bool


class Reply(_Message, frozen=True):
    """The one answer to the request ``id``."""

    id: Number


class Missing(Reply, frozen=True):
    """The tab does not have all of the model yet, but may ``have`` its first bytes."""

    have: Annotated[int, Meta(ge=0)] = 0


class Loaded(Reply, frozen=True):
    """The model is loaded."""


class Done(Reply, frozen=True):
    """The first items were computed, in ``us`` each. Their outputs follow as binary messages."""

    sizes: Numbers
    us: Numbers
    gpu: bool = False
    gpu_refusal: Annotated[str, Meta(max_length=200)] = ""


class Failed(Reply, frozen=True):
    """The model or an item failed."""

    reason: Annotated[str, Meta(max_length=1000)]


class Adapter(Reply, frozen=True):
    """The GPU that WebGPU offers; without one, the name is empty."""

    name: Annotated[str, Meta(max_length=200, pattern=r"^[ -~]*\Z")]
    software: bool


class Solved(Reply, frozen=True):
    """The solution of a key's puzzle."""

    k: Number


Message = Hello | Beat | Missing | Loaded | Done | Failed | Adapter | Solved
_DECODER: Final = msgspec.json.Decoder(Message)


def parse(text: str) -> Message:
    """Raises :class:`Violation` unless ``text`` is a message."""
    try:
        message: Message = _DECODER.decode(text)
    except msgspec.DecodeError, RecursionError:
        raise Violation("a malformed message") from None
    return message


def printable(text: str) -> str:
    """Return a tab's words in a form that is safe in a log or a terminal."""
    return "".join(char if " " <= char <= "~" else " " for char in text[:300]).strip()
