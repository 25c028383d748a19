"""Serve the page beside a running node, from a child process."""

import logging
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.config.page import PageConfig
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.system.processes import OWN_GROUP, lower_priority

log = logging.getLogger(__name__)

NICENESS: Final = 10
RETRY_S, RETRY_MAX_S = 5.0, 600.0


@contextmanager
def page_beside(folder: Path, page: PageConfig) -> Iterator[None]:
    """Serve the page of the project in ``folder`` while the block runs, if ``page`` has a port.

    The child has low priority, except on a host, and ends with this process however that ends. If
    it fails, that is logged and it is started again. Nothing is raised into the block.
    """
    if page.port is None:
        yield
        return
    child = _Child(folder, page)
    thread = threading.Thread(target=child.keep_running, name="page", daemon=True)
    thread.start()
    try:
        yield
    finally:
        child.stop()
        thread.join(1)


class _Child:
    def __init__(self, folder: Path, page: PageConfig) -> None:
        self._command = [
            *PROGRAM, "project", "serve", "--data-dir", str(folder),
            "--beside-node", msgspec.json.encode(page).decode(),
        ]  # fmt: skip
        self._yields = page.url is None  # a host computes nothing, and nodes enter by its page
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def keep_running(self) -> None:
        delay_s = RETRY_S
        while True:
            began_s = time.monotonic()
            try:
                reason = self._run()
            except OSError as error:
                reason = str(error)
            if self._stopped.is_set():
                return
            delay_s = RETRY_S if time.monotonic() - began_s > RETRY_MAX_S else delay_s
            log.warning(
                "the project page stopped (%s); the node goes on, and starts it again in %.0f s",
                reason,
                delay_s,
            )
            if self._stopped.wait(delay_s):
                return
            delay_s = min(4 * delay_s, RETRY_MAX_S)

    def stop(self) -> None:
        with self._lock:
            self._stopped.set()
            if self._process is not None:
                self._process.kill()  # it replaces its files atomically

    def _run(self) -> str:
        with self._lock:
            if self._stopped.is_set():
                return ""
            # The child ends when its input does. Ctrl-C does not reach its process group.
            self._process = process = subprocess.Popen(
                self._command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, **OWN_GROUP
            )
        with process:
            if self._yields:
                lower_priority(process.pid, NICENESS)
            code = process.wait()
        return f"signal {-code}" if code < 0 else f"exit code {code}"
