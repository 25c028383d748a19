"""Debian's miniupnpd on an emulated router. UPnP clients must run in a host behind it."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from p2pfleet.testnet.netns.internet import Router
from tests import debian
from tests.support.waiting import wait_until

# miniupnpd refuses a reserved external address. No packet leaves the emulated internet.
PUBLIC = "11.0.0.0/16"

CHAINS = """
flush ruleset inet
table inet filter {
    chain miniupnpd { }
    chain prerouting_miniupnpd { }
    chain postrouting_miniupnpd { }
    chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
}
"""


class Daemon:
    def __init__(self, router: Router, folder: Path) -> None:
        self._router = router
        self._folder = folder
        self._leases = folder / "leases"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start without any mapping, as after a reboot."""
        try:
            nft, nft_libraries = debian.find("nft")
            program, libraries = debian.find("miniupnpd")
        except debian.NoProgram as missing:
            pytest.skip(str(missing))
        subprocess.run(
            self._router.command([nft, "-f", "-"]),
            input=CHAINS, text=True, env=os.environ | nft_libraries, check=True, timeout=60,
        )  # fmt: skip
        self._leases.unlink(missing_ok=True)
        config, log = self._folder / "miniupnpd.conf", self._folder / "miniupnpd.log"
        config.write_text(
            f"ext_ifname=wan\nlistening_ip=lan\nsecure_mode=yes\nlease_file={self._leases}\n"
            "uuid=3d3cec3a-8cf0-11e0-98ee-001a6bd2d07b\n"
        )
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                self._router.command([program, "-d", "-f", config, "-P", self._folder / "pid"]),
                stdout=output, stderr=output, env=os.environ | libraries,
            )  # fmt: skip
        wait_until("miniupnpd listens", lambda: "HTTP listening" in log.read_text())

    def stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait(30)

    def mappings(self) -> dict[int, tuple[str, int]]:
        """Internal host and port, by external port."""
        return {int(row[1]): (row[2], int(row[3])) for row in self._rows()}

    def expiry(self, port: int) -> int:
        """When a mapping expires, in seconds of the wall clock; 0 for never."""
        return next((int(row[4]) for row in self._rows() if row[1] == str(port)), 0)

    def _rows(self) -> list[list[str]]:
        try:
            return [line.split(":") for line in self._leases.read_text().split("\n")[:-1]]
        except FileNotFoundError:
            return []


@contextmanager
def upnp_daemon(router: Router, folder: Path) -> Iterator[Daemon]:
    daemon = Daemon(router, folder)
    try:
        daemon.start()
        yield daemon
    finally:
        daemon.stop()
