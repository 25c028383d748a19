"""Try this version before it replaces another, without touching the network or any data."""

import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from p2pfleet.adapters.store.database import Database
from p2pfleet.adapters.store.pack_index import PACK_INDEX
from p2pfleet.adapters.store.schema import STORE
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.installation import saved_data
from p2pfleet.installation.tools import Failure
from p2pfleet.node.data_dir import set_up
from p2pfleet.upgrade import running

START_S: Final = 180


def try_node(folder: Path) -> None:
    """Start and stop an offline node in the new ``folder``. Raises :class:`Failure`."""
    set_up(folder, "publisher", NetworkFile(NetworkParameters("trial")), {"offline": True})
    command = [sys.executable, "-I", "-m", "p2pfleet", "run", f"--data-dir={folder}"]
    with (folder / "trial.log").open("w+b") as log:
        # With --for, it ends even if this process is killed.
        node = subprocess.Popen(
            [*command, f"--for={START_S}s"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
        try:
            deadline = time.monotonic() + START_S
            while node.poll() is None and time.monotonic() < deadline:
                if running.ask(folder, "status"):
                    running.ask(folder, "stop")
                    with suppress(subprocess.TimeoutExpired):
                        node.wait(running.STOP_S)
                    return
                time.sleep(0.2)
        finally:
            node.kill()
            node.wait()
        log.seek(0)
        said = log.read().decode(errors="replace").strip()[-1000:]
    raise Failure(f"The new version cannot start a node. {said}")


def try_migrations(folder: Path, scratch: Path) -> None:
    """Migrate copies of a stopped node's databases in ``scratch``. Raises :class:`Failure`."""
    for name, kind in (("node.sqlite", STORE), ("packs/packs.sqlite", PACK_INDEX)):
        for file in (*folder.glob(name), *folder.glob(f"projects/*/{name}")):
            with tempfile.TemporaryDirectory(dir=scratch) as private:
                saved_data.copy_with_log(file, copy := Path(private, file.name))
                try:
                    with closing(sqlite3.connect(copy)) as connection:
                        sound = connection.execute("PRAGMA quick_check(1)").fetchone() == ("ok",)
                except sqlite3.DatabaseError:
                    sound = False
                try:
                    if sound:  # damage is no reason to refuse an upgrade
                        Database.open(copy, kind).close()
                except Exception as error:
                    why = error.message if isinstance(error, P2pfleetError) else repr(error)
                    raise Failure(f"The new version cannot open {file}: {why}") from error
