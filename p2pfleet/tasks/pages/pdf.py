"""Read PDF files in a child process, so that one which crashes or hangs costs only its rows."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from p2pfleet.extras import require
from p2pfleet.system.processes import DETACHED, time_limit
from p2pfleet.tasks.sources import BadItem, item_file

if TYPE_CHECKING:
    from PIL import Image

PAGE_S = 60
"""The time limit for opening a file or rendering a page."""
FILE_BYTES = 2**40
"""No limit in effect: the child reads only the parts that a page needs."""
KEPT_BYTES = 64 * 2**20
"""PDFium keeps what it has read of each page. A child that has grown by so much is replaced."""
TEXT_BYTES = 2**24


class PdfReader:
    """Starts its child when it is needed, and again after a failure. Methods raise ``BadItem``."""

    def __init__(self) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        self._open: Path | bytes | None = None
        self._first_held = 0

    def count(self, document: Path | bytes) -> int:
        """Return the number of pages."""
        return int(self._ask(document, 0, 0)[0][0])

    def text(self, document: Path | bytes, page: int) -> str:
        """Return the text of a page, from 1."""
        return self._ask(document, page, 0)[1].decode()

    def render(self, document: Path | bytes, page: int, longest: int) -> Image.Image:
        """Return a page, from 1, whose longer side has ``longest`` pixels."""
        from PIL import Image

        size, pixels = self._ask(document, page, longest)
        return Image.frombytes("RGB", size, pixels)

    def close(self) -> None:
        """End the child."""
        if (child := self._child) is not None:
            self._child, self._open, self._first_held = None, None, 0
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
        try:
            with time_limit(child, PAGE_S):
                child.stdin.write(f"{request}\n".encode() + data)
                child.stdin.flush()
                is_open, reply = json.loads(child.stdout.readline(4096))
                size = reply[0] if isinstance(reply, list) else 0
                most = 3 * longest**2 or TEXT_BYTES
                if not 0 <= size <= most or len(data := child.stdout.read(size)) != size:
                    raise ValueError
            held = psutil.Process(child.pid).memory_info().rss
        except OSError, ValueError, psutil.Error:
            self.close()
            raise BadItem(
                f"the PDF file crashes its reader, or needs over {PAGE_S} s or 2 GiB for a page"
            ) from None
        self._open = document if is_open else None
        self._first_held = self._first_held or held
        if held - self._first_held >= KEPT_BYTES + len(document if type(document) is bytes else ""):
            self.close()
        if isinstance(reply, str):
            raise BadItem(reply)
        return reply[1:], data

    def _started(self) -> subprocess.Popen[bytes]:
        if self._child is None:
            require("pypdfium2", "reading PDF files")
            command = [sys.executable, "-P", str(Path(__file__).with_name("pdf_child.py"))]
            pipe, quiet = subprocess.PIPE, subprocess.DEVNULL
            self._child = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=quiet, **DETACHED
            )
        return self._child
