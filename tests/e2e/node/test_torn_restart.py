"""A restart for a setting starts the node again, even if its shutdown overruns."""

import subprocess
import sys

import pytest

from p2pfleet.adapters.control.client import ControlClient

pytestmark = pytest.mark.e2e

HANGING = """
import contextlib, trio
from p2pfleet.cli import main
from p2pfleet.local import embedded
from p2pfleet.node import app
embedded.CLOSE_TIMEOUT_S, open_node = 0.3, app.open_node

@contextlib.asynccontextmanager
async def never_closed(*given, **named):
    async with open_node(*given, **named) as node:
        try:
            yield node
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep_forever()

app.open_node = never_closed
main.main()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="no process can replace itself")
def test_a_node_that_does_not_close_starts_again(tmp_path):
    folder = tmp_path / "node"
    folder.mkdir()
    (folder / "node.toml").write_text('roles = ["publisher"]\nmdns = false\nupnp = false\n')
    (folder / "network.toml").write_text('name = "lab"\n[parameters]\npuzzle_bits = 0\n')
    words = "run", "--data-dir", folder, "--listen", "/ip4/127.0.0.1/tcp/0"
    client = ControlClient(folder)
    with subprocess.Popen([sys.executable, "-c", HANGING, *words], stderr=subprocess.PIPE) as node:

        def says(words):
            return any(words in line for line in node.stderr)

        try:
            assert says(b"listening on")
            client.call("restart")
            assert says(b"did not shut down in time")
            assert says(b"listening on")
            assert client.call("ping")["pid"] == node.pid
        finally:
            node.terminate()
