"""A node starts without the HTTP clients that libp2p would import, and who wants them gets them."""

from __future__ import annotations

import subprocess
import sys

SCRIPT = """
import sys
from p2pfleet.adapters.network.lazy_imports import postponed
with postponed("httpx", "requests", "colorsys"):
    import colorsys
    assert colorsys.ONE_THIRD
    from p2pfleet.adapters.network.lifecycle import open_host
    from libp2p.security.tls.autotls import acme
assert colorsys.rgb_to_hsv
assert "rich" not in sys.modules
assert "urllib3" not in sys.modules
assert "requests" not in sys.modules
assert acme.requests.get.__module__ == "requests.api"
import requests
assert requests.get is acme.requests.get
"""


def test_libp2p_comes_without_its_http_clients_until_they_are_used() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
