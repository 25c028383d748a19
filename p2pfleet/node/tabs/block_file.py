"""Keep a gateway's memory of address blocks across restarts (``protocol/tabs.md``)."""

import logging
import secrets
from pathlib import Path
from typing import Annotated, Final

import msgspec
import trio
from msgspec import Meta

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import BlocksRestored
from p2pfleet.core.model.lies import Lies

log = logging.getLogger(__name__)

FILE: Final = "blocks.json"
SAVED_MAX: Final = 4_096
"""The newest lies, which fit into a JSON file."""


class _Saved(msgspec.Struct, frozen=True):
    secret: Annotated[bytes, Meta(min_length=32, max_length=32)]
    lies: tuple[Lies, ...] = ()


class BlockFile:
    """The file in a data folder. Its faults are only logged, since audits do not depend on it."""

    def __init__(self, folder: Path) -> None:
        advice = "The gateway goes on without remembering which address blocks lied."
        self._file: JsonFile[_Saved | None] = JsonFile(folder / FILE, None, advice, _Saved)
        self._saved: _Saved | None = None

    async def load(self) -> BlocksRestored:
        """Return what was saved, or a new secret."""
        try:
            self._saved = await trio.to_thread.run_sync(self._file.load)
        except P2pfleetError as error:
            log.warning("%s", error)
        saved = self._saved or _Saved(secrets.token_bytes(32))
        return BlocksRestored(saved.secret, saved.lies)

    async def save(self, secret: bytes, lies: list[Lies]) -> None:
        """Write the file if its content has changed."""
        saved = _Saved(secret, tuple(lies[-SAVED_MAX:]))
        if secret and saved != self._saved:
            self._saved = saved
            try:
                await trio.to_thread.run_sync(self._file.save, saved)
            except P2pfleetError as error:
                log.warning("%s", error)
