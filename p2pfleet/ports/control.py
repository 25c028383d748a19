"""The control port: links to a node, and methods that decode their replies."""

from functools import cached_property
from typing import Any, Protocol, cast, get_args

import msgspec

from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError


class Link(Protocol):
    """Calls a node's control methods."""

    async def call(self, method: str, **params: Any) -> object:
        """Return the method's JSON-compatible result. Raises :class:`P2pfleetError`."""
        ...


class BlockingLink(Protocol):
    """A :class:`Link` that needs no event loop."""

    def call(self, method: str, /, **params: Any) -> object: ...


class ControlMethod[Reply]:
    """A method's name and the type of its reply, as in ``ControlMethod[Status]("status")``."""

    def __init__(self, name: str) -> None:
        self.name = name

    @cached_property
    def reply_type(self) -> Any:
        """The type in the brackets."""
        return get_args(vars(self)["__orig_class__"])[0]

    async def call(self, link: Link, /, **params: Any) -> Reply:
        """Call the method and decode its reply. Raises :class:`P2pfleetError`."""
        return self.decode(await link.call(self.name, **params))

    def call_sync(self, link: BlockingLink, /, **params: Any) -> Reply:
        """Like :meth:`call`, but block."""
        return self.decode(link.call(self.name, **params))

    def decode(self, reply: object) -> Reply:
        """Check a JSON-compatible reply against its type. Unknown fields are dropped."""
        try:
            found = msgspec.convert(
                reply, self.reply_type, str_keys=True, dec_hook=lambda kind, value: kind.of(value)
            )
            return cast("Reply", found)
        except msgspec.ValidationError as error:
            raise P2pfleetError(
                f"The node's reply to {self.name!r} cannot be read: {error}.",
                "Restart the node with this installation. If that does not help, report it. "
                f"{WHERE_TO_REPORT}",
            ) from error
