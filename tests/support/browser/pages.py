"""Models and pages that tests open in a real browser."""

from __future__ import annotations

import base64
import hashlib
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler
from pathlib import Path

import numpy as np
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.sync_api import Page, sync_playwright

from p2pfleet.config.page import PageConfig
from p2pfleet.ui.public import server
from tests.adapters.browser import scripted_tab
from tests.e2e.hosted import AUTHORITY, HostedInternet, Machine
from tests.sandbox import models
from tests.sandbox.models import arrays, bundle
from tests.ui.browser import find_chromium

MATMUL = models.matmul(16)
ROWS = [bundle(x=np.random.default_rng(n).random((3, 16), np.float32)) for n in range(12)]
BATTERY = """
window.battery = Object.assign(new EventTarget(), { charging: true });
navigator.getBattery = async () => battery;
window.plug = (on) => (battery.charging = on, battery.dispatchEvent(new Event("chargingchange")));
window.locks = 0;
navigator.wakeLock.request = async () => (locks++, { release: () => locks-- });
"""


async def computes_correctly(child, rows=ROWS[:2]) -> None:
    for row in rows:
        found = arrays((await child.execute(row)).outputs)["y"]
        np.testing.assert_allclose(
            found, arrays(scripted_tab.onnx_compute()(MATMUL, row))["y"], atol=1e-5
        )


class OnlyOurAgent(SimpleHTTPRequestHandler):
    """Refuses a library's default User-Agent, as a CDN may."""

    def send_head(self):
        ours = self.headers["User-Agent"].startswith("p2pfleet/")
        return super().send_head() if ours else self.send_error(403)


MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "hosts.md"


@contextmanager
def page_of(folder: Path, **settings) -> Iterator[tuple[str, int]]:
    page = PageConfig(listen="127.0.0.1", **settings)
    with server.listener_for(page) as listener, server.serving(folder, listener, page):
        yield listener.getsockname()


def browser_of(net: HostedInternet, machine: Machine) -> Page:
    """Start Chromium there. It accepts only certificates that pebble's intermediate has signed."""
    issuer = x509.load_pem_x509_certificate(machine.get(AUTHORITY, 15000, "/intermediates/0")[2])
    key = issuer.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    pinned = base64.b64encode(hashlib.sha256(key).digest()).decode()
    program = machine.home / "chromium"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(machine.command(find_chromium()))} "$@"\n')
    program.chmod(0o700)
    context = net.stack.enter_context(sync_playwright()).chromium.launch_persistent_context(
        machine.home / "profile",
        executable_path=program,
        args=["--disable-gpu", f"--ignore-certificate-errors-spki-list={pinned}"],
    )
    page = net.stack.enter_context(context).pages[0]
    page.set_default_timeout(300_000)
    return page
