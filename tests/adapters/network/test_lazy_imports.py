"""The HTTP clients that libp2p imports are loaded only when they are used."""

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


FORK_SERVER = """
import socket, sys
from p2pfleet.local import fork_server
ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
ours.close()  # the server returns when it has loaded its modules
sys.argv[1:] = [str(theirs.detach())]
fork_server.main()
assert "p2pfleet.adapters.network.host" in sys.modules
assert not {"httpx", "httpx2", "requests"} & sys.modules.keys()
"""


def test_the_testnet_fork_server_loads_the_network_without_the_http_clients() -> None:
    done = subprocess.run(
        [sys.executable, "-c", FORK_SERVER], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


def test_a_node_does_not_import_libp2p_before_it_opens_the_network() -> None:
    """An earlier import would bring the HTTP clients with it."""
    script = (
        "import sys, p2pfleet.node.app, p2pfleet.api.client\n"
        "import p2pfleet.publishing.command.task_request\n"
        "print(sorted({'libp2p', 'httpx', 'requests'} & set(sys.modules)))"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True).strip() == "[]"
