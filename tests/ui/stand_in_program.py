"""A dashboard whose upkeep runs a script in place of p2pfleet, so that nothing is installed."""

import json
from contextlib import contextmanager

from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.project.folders import make_place
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from p2pfleet.ui.upkeep import Upkeep

NETWORK = NetworkFile(NetworkParameters("stars", puzzle_bits=0))
OFFER = {
    "source": "https://stars.example.org/p2pfleet.zip", "digest": "d" * 64, "change": "newer",
    "installed": {"version": "0.6.0", "build": "a" * 12},
    "offered": {"version": "0.6.1", "build": "b" * 12},
}  # fmt: skip
PLAN = {
    "program": "/home/ana/.local/lib/p2pfleet",
    "data": [{"folder": "/home/ana/data", "bytes": 9 * 10**7, "protected": [], "deleted": False}],
}
REQUESTS = [
    {"action": "start"},
    {"action": "leave", "network": NETWORK.id.hex()},
    {"action": "upgrade"},
    {"action": "upgrade", "digest": OFFER["digest"]},
    {"action": "uninstall"},
    {"action": "uninstall", "delete_data": True},
]
# It notes its arguments, waits while the file "hold" exists, and prints the file of its command.
_SCRIPT = """cd "$P2PFLEET_DATA_DIR"; echo "$*" >>calls; echo downloading >&2
while [ -e hold ]; do sleep 0.02; done; cat "$1"
"""


@contextmanager
def dashboard(folder, monkeypatch, **options):
    """Yield what ``serving`` yields, and the ``Upkeep``."""
    make_place(folder, NETWORK)
    for name, document in {"upgrade": OFFER, "uninstall": PLAN, "service": {}}.items():
        (folder / name).write_text(json.dumps(document))
    (folder / "leave").write_text("left stars\nyour name may stay on its page\n")
    (folder / "calls").touch()
    monkeypatch.setattr("p2pfleet.ui.upkeep.program", lambda: ["sh", "-c", _SCRIPT, "sh"])
    monkeypatch.setattr("p2pfleet.ui.upkeep.POLL_S", 0.005)
    upkeep = Upkeep(folder, lambda: ["service", "start"])
    with serving(options.pop("fleet", Fleet(folder)), upkeep=upkeep, **options) as served:
        yield served, upkeep


def calls(folder):
    return (folder / "calls").read_text().splitlines()
