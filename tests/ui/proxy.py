"""The dashboard behind nginx with HTTPS, configured as in ``docs/reference/dashboard.md``."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests import debian
from tests.ports import free_port
from tests.support.waiting import wait_until

MANUAL = Path(__file__).parents[2] / "docs" / "reference" / "dashboard.md"
HOST = "home.test"  # the tests' browser resolves it to 127.0.0.1
AROUND = """\
daemon off; master_process off; pid nginx.pid; events {}
http { access_log off; TEMPORARY SERVER }
"""
TEMPORARY = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


@contextmanager
def https_proxy(folder: Path, fleet: Fleet) -> Iterator[str]:
    """Serve ``fleet`` through nginx while the block runs, and yield the printed address."""
    port = free_port()
    with serving(fleet, public_url=f"https://{HOST}:{port}/fleet/") as served:
        (server,) = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)
        changes = {
            "listen 443": f"listen 127.0.0.1:{port}",
            "home.example.org": HOST,
            "/etc/ssl": str(folder),
            "http://127.0.0.1:8741": served.listening,
        }
        with nginx_from(folder, server, changes):
            yield served.url


@contextmanager
def nginx_from(folder: Path, server: str, changes: dict[str, str]) -> Iterator[None]:
    """Run nginx with a manual's ``server`` block, and with home.pem and home.key in ``folder``."""
    try:
        nginx, variables = debian.find("nginx")
    except debian.NoProgram as error:
        pytest.skip(str(error))
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={HOST}",
         "-keyout", "home.key", "-out", "home.pem"],
        cwd=folder, check=True, capture_output=True,
    )  # fmt: skip
    for example, ours in changes.items():
        assert example in server
        server = server.replace(example, ours)
    temporary = " ".join(f"{kind}_temp_path {kind};" for kind in TEMPORARY)
    text = AROUND.replace("TEMPORARY", temporary).replace("SERVER", server)
    (folder / "nginx.conf").write_text(text)
    command = [nginx, "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]
    with subprocess.Popen(command, env={**os.environ, **variables}) as process:
        try:
            wait_until("nginx", lambda: process.poll() or (folder / "nginx.pid").exists())
            assert process.poll() is None
            yield
        finally:
            process.terminate()
