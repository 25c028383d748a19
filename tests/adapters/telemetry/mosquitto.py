"""A real MQTT broker for tests: found, or unpacked below the checkout from Debian's packages."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import time
from pathlib import Path

from tests import debian
from tests.ports import free_port

PATIENCE_S = 60.0


def find() -> tuple[str, dict[str, str]]:
    """The program, and what its environment needs. Raises NoProgram."""
    return debian.find("mosquitto")


class Mosquitto:
    """A broker on 127.0.0.1; ``stop`` and ``start`` keep its port, and lose what it had kept."""

    def __init__(self, folder: Path, lines: tuple[str, ...] = ("allow_anonymous true",)) -> None:
        self._program, self._environment = find()
        self.port = free_port()
        self._config = folder / "mosquitto.conf"
        own = ["user root"] if os.geteuid() == 0 else []
        self._config.write_text(
            "\n".join([f"listener {self.port} 127.0.0.1", "persistence false", *own, *lines, ""])
        )
        self._log = folder / "mosquitto.log"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it, and wait until it listens."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [self._program, "-c", str(self._config)],
                env={**os.environ, **self._environment},
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
            )
        give_up = time.monotonic() + PATIENCE_S
        while True:
            try:
                socket.create_connection(("127.0.0.1", self.port), 1).close()
                return
            except OSError:
                if self._process.poll() is not None or time.monotonic() > give_up:
                    raise RuntimeError(self._log.read_text()) from None
                time.sleep(0.01)

    def stop(self) -> None:
        """Kill it, as a broker's machine that loses power would."""
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait(PATIENCE_S)
            self._process = None
