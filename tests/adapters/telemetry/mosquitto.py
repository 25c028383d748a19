"""A real MQTT broker for tests: found, or unpacked below the checkout from Debian's packages."""

from __future__ import annotations

import base64
import hashlib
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


def password_line(user: str, password: str) -> str:
    """As mosquitto's own tool writes it: PBKDF2 with SHA-512."""
    salt = os.urandom(12)
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, 101)
    coded = [base64.b64encode(part).decode() for part in (salt, digest)]
    return f"{user}:$7$101${coded[0]}${coded[1]}\n"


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
