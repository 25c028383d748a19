"""A project with workers."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.node.workers.pool import pool_for
from tests.e2e.local import COMMAND, NodeProcess, affine_model, document, inputs, publisher
from tests.support.waiting import wait_until


class Lab:
    """An owner's node, and an invitation for one worker."""

    def __init__(
        self, folder: Path, stack: ExitStack, code: Path | None = None, invite: Sequence[str] = ()
    ) -> None:
        """``code`` is the folder of the release that the owner's node runs."""
        self.folder, self._stack, file = folder, stack, folder / "network.toml"
        self.as_owner, self.at_home = (("--data-dir", folder / one) for one in ("owner", "home"))
        document(
            "network", "create", file, "--name", "lab", "--testnet", "--closed", *self.as_owner
        )
        self.owner = stack.enter_context(publisher(folder / "owner", file))
        if code is not None:
            self.owner.stop()
            self.owner._arguments[:0] = "env", f"PYTHONPATH={code}"
            self.owner.start()
        address = self.owner.client.call("status")["addresses"][0]
        self.owner._arguments[-1] = address.partition("/p2p/")[0]  # the same port after a restart
        save_network(file, msgspec.structs.replace(load_network(file), bootstrap=(address,)))
        document(
            "network", "invite", file, "--output", folder / "invitation", *self.as_owner, *invite
        )
        self.pool = pool_for(folder / "home", load_network(file))
        self.pool.mkdir(parents=True)
        self.line = ("join", folder / "invitation", "--agree", "--profile", "worker", *self.at_home)

    def worker(self, *options: str, program: Sequence[str] = COMMAND) -> NodeProcess:
        found = NodeProcess(self.pool / "1", *self.line, "--start", *options)
        found._arguments[: len(COMMAND)] = program
        self._stack.callback(found.stop)
        found.start()
        wait_until("it has a peer", lambda: found.client.call("status")["peers"])
        return found

    def submit(self, units: int, **terms: Any) -> str:
        model = affine_model(self.folder / "m.onnx", layers=1600, width=256)
        files = inputs(self.folder / "inputs", units, rows=32, width=256)
        request = {"model": str(model), "inputs": list(map(str, files)), "own_cores": 0}
        return self.owner.client.call("submit", name="job", **request, **terms)["job"]
