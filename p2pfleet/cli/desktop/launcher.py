"""The program behind the launcher: open a data folder's dashboard in the browser, and end.

All launches share one server, ``p2pfleet ui --launched``. It keeps ``ADDRESS_FILE`` locked, so that
a file left by a crash never leads the browser to another program's port. Installed launchers name
this module and its argument, so later releases must keep both.
"""

import json
import os
import sys
import tempfile
import time
import webbrowser
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

import msgspec
import psutil

from p2pfleet import ui
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.installation.build import build_id
from p2pfleet.installation.layout import stable_python
from p2pfleet.node.data_dir import make_folder
from p2pfleet.system import files
from p2pfleet.system.desktop.launcher import add_launcher
from p2pfleet.system.login import start_detached
from p2pfleet.ui.upkeep import program

ADDRESS_FILE: Final = "dashboard.json"
START_S, POLL_S = 90.0, 0.1


class _Address(msgspec.Struct):
    port: int
    token: str
    pid: int
    build: str


def install(folder: Path) -> Path:
    """Add the launcher for a data folder, and return its path. Raises as ``add_launcher``."""
    arguments = ["-P", "-m", __name__, str(folder.absolute())]
    return add_launcher(stable_python(), arguments, Path(ui.__file__).parent / "static/icon.svg")


@contextmanager
def only_server(folder: Path) -> Iterator[Callable[[int, str], None] | None]:
    """Yield a function that records this server's port and token; ``None`` if another runs."""
    make_folder(folder)
    with files.opened(folder / ADDRESS_FILE, os.O_RDWR | os.O_CREAT) as descriptor:

        def record(port: int, token: str) -> None:
            address = _Address(port, token, os.getpid(), build_id())
            with os_errors_explained(folder):
                files.write_at(descriptor, msgspec.json.encode(address), 0)

        for _ in range(10):  # a launcher takes the lock for a moment
            if _try_lock(descriptor):
                os.ftruncate(descriptor, 0)
                yield record
                return
            time.sleep(POLL_S / 3)
        yield None


def launch_url(folder: Path) -> str:
    """Return a URL for a single use, from a server that is started if none runs.

    Raises:
        P2pfleetError: The server does not start.
        OSError: The data folder cannot be read.
    """
    until, child = time.monotonic() + START_S, None
    with tempfile.TemporaryFile() as errors:
        while time.monotonic() < until:
            if (record := _running_server(folder)) is not None:
                if url := _ask(record):
                    return url
            elif child is None or child.poll() == 0:
                command = [*program(), "ui", "--launched", "--no-open", f"--data-dir={folder}"]
                child = start_detached(command, stderr=errors)
            elif child.returncode is not None:
                break
            time.sleep(POLL_S)
        errors.seek(0)
        said = errors.read().decode(errors="replace").strip().rpartition("\n")[2]
    raise P2pfleetError("The dashboard did not start.", said or "Try 'p2pfleet ui' in a terminal.")


def _try_lock(descriptor: int) -> bool:
    try:
        files.try_lock(descriptor)
    except BlockingIOError:
        return False
    return True


def _running_server(folder: Path) -> bytes | None:
    with suppress(FileNotFoundError), files.opened(folder / ADDRESS_FILE, os.O_RDWR) as descriptor:
        if not _try_lock(descriptor):
            return files.read_at(descriptor, 4096, 0)
        os.ftruncate(descriptor, 0)  # or another launcher could take this lock for a server's
    return None


def _ask(record: bytes) -> str:
    """Return a URL from the server; empty while it starts or ends. End one of another build."""
    with suppress(msgspec.DecodeError, OSError, HTTPException, ValueError, psutil.Error):
        address = msgspec.json.decode(record, type=_Address)
        if address.build != build_id():
            if "--launched" in (server := psutil.Process(address.pid)).cmdline():
                server.terminate()
            return ""
        headers = {"Authorization": f"Bearer {address.token}", "Content-Type": "application/json"}
        with closing(HTTPConnection("127.0.0.1", address.port, timeout=10)) as connection:
            connection.request("POST", "/api/launch", headers=headers)
            return f"http://127.0.0.1:{address.port}/?token={json.load(connection.getresponse())}"
    return ""


def main(folder: Path) -> None:
    """Open the dashboard. There is no terminal, so a failure becomes a desktop notification."""
    try:
        if not webbrowser.open(launch_url(folder)):
            raise P2pfleetError("No browser was found.", "Choose a default browser, and try again.")
    except (OSError, P2pfleetError) as error:
        from p2pfleet.system.desktop.notifications import notify

        notify("p2pfleet", str(error))
        sys.exit(str(error))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
