"""Read PDF files in a child process, so that one which crashes or hangs costs only its rows."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.extras import require
from p2pfleet.tasks.sources import BadItem, item_file

if TYPE_CHECKING:
    from PIL import Image

PAGE_S = 60
"""The time limit for opening a file or rendering a page."""
FILE_BYTES = 2**40
"""No limit in effect: the child reads only the parts that a page needs."""


class PdfReader:
    """Starts its child when it is needed, and again after a failure. Methods raise ``BadItem``."""

    def __init__(self) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        self._open: Path | bytes | None = None

    def count(self, document: Path | bytes) -> int:
        """Return the number of pages."""
        return int(self._ask(document, 0, 0)[0])

    def render(self, document: Path | bytes, page: int, longest: int) -> Image.Image:
        """Return a page, from 1, whose longer side has ``longest`` pixels."""
        from PIL import Image

        size, pixels = self._ask(document, page, longest)
        return Image.frombytes("RGB", size, pixels)

    def close(self) -> None:
        """End the child."""
        if (child := self._child) is not None:
            self._child = self._open = None
            child.kill()
            with suppress(OSError), child:  # closes its pipes
                pass

    def _ask(self, document: Path | bytes, page: int, longest: int) -> tuple[Any, bytes]:
        if isinstance(document, bytes):
            return self._exchange(document, len(document), page, longest)
        with item_file(document, FILE_BYTES):
            return self._exchange(document, os.path.abspath(document), page, longest)

    def _exchange(
        self, document: Path | bytes, named: str | int, page: int, longest: int
    ) -> tuple[Any, bytes]:
        child, is_open = self._started(), document is self._open
        assert child.stdin is not None
        assert child.stdout is not None
        data = document if isinstance(document, bytes) and not is_open else b""
        request = json.dumps([None if is_open else named, page, longest])
        (timer := threading.Timer(PAGE_S, child.kill)).start()
        try:
            child.stdin.write(f"{request}\n".encode() + data)
            child.stdin.flush()
            reply = json.loads(child.stdout.readline(4096))
            size = 3 * reply[0] * reply[1] if isinstance(reply, list) else 0
            if not 0 <= size <= 3 * longest**2 or len(pixels := child.stdout.read(size)) != size:
                raise ValueError
        except OSError, ValueError:
            self.close()
            raise BadItem(
                f"the PDF file crashes its reader, or needs over {PAGE_S} s or 2 GiB for a page"
            ) from None
        finally:
            timer.cancel()
        self._open = None if isinstance(reply, str) else document
        if isinstance(reply, str):
            reason = "it needs a password" if "password" in reply else reply.rstrip(".")
            raise BadItem(f"the PDF file cannot be read: {reason}")
        return reply, pixels

    def _started(self) -> subprocess.Popen[bytes]:
        if self._child is None:
            require("pypdfium2", "reading PDF files")
            command = [sys.executable, "-P", str(Path(__file__).with_name("pdf_child.py"))]
            pipe, quiet = subprocess.PIPE, subprocess.DEVNULL
            self._child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=quiet)
        return self._child
