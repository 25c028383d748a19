"""Start the node, leave a project, upgrade and uninstall, by running p2pfleet's own commands.

One command runs at a time, detached, so that it finishes even if the dashboard ends. A request can
name no source or path: an upgrade installs what the preceding check found and the page showed.
"""

import json
import os
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from p2pfleet.config.node_file import DATA_DIR_VARIABLE
from p2pfleet.core.errors import usage_error
from p2pfleet.installation.build import described
from p2pfleet.installation.layout import own_installation, stable_python
from p2pfleet.system.login import console_python, start_detached
from p2pfleet.ui.release_check import ReleaseCheck

LINES_SHOWN: Final = 8
POLL_S: Final = 0.1


class _Request(msgspec.Struct, tag=str.lower, tag_field="action", forbid_unknown_fields=True):
    pass


class Start(_Request):
    """Start the data folder's service."""


class Leave(_Request):
    """Leave the project with this network id."""

    network: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class Upgrade(_Request):
    """Check the source; with the ``digest`` that the check found, install that."""

    digest: str | None = None


class Uninstall(_Request):
    """List what would be removed; with an answer for ``delete_data``, remove it."""

    delete_data: bool | None = None


class Close(_Request):
    """Forget the operation that has ended."""


UpkeepRequest = Start | Leave | Upgrade | Uninstall | Close


class Operation(msgspec.Struct):
    """One run of a command. It runs until it has a ``result`` or an ``error``."""

    name: str
    lines: list[str] = []
    result: dict[str, Any] | None = None
    error: str | None = None


def program() -> list[str]:
    """Return the command of the release that is installed now, which need not be this one."""
    return [str(console_python(stable_python())), "-P", "-m", "p2pfleet.cli.main"]


class Upkeep:
    """The operations on this installation and the data folder ``home``. Any thread may call it.

    ``start_command`` returns the arguments that start the folder's service, or none without one.
    ``upgraded`` is set once the server should make way for one of the new release.
    """

    def __init__(
        self, home: Path, start_command: Callable[[], list[str]], launched: bool = False
    ) -> None:
        self.start_command = start_command
        self.releases = ReleaseCheck(own_installation(), program)
        self.operation: Operation | None = None
        self.upgraded = threading.Event()
        self._home = home.absolute()
        self._about = {"version": described(), "launched": launched}
        self._lock = threading.Lock()

    @property
    def busy(self) -> bool:
        """Whether a command runs."""
        last = self.operation
        return last is not None and last.result is None and last.error is None

    def view(self) -> dict[str, Any]:
        """Return what the page shows."""
        return {**self._about, "operation": self.operation}

    def forget_offer(self) -> None:
        """Drop the answer to a question from an earlier visit, which may be out of date."""
        with self._lock:
            if self.operation and self.operation.name in ("check", "plan") and not self.busy:
                self.operation = None

    def begin(self, request: UpkeepRequest) -> None:
        """Start the request's command, and return at once. Raises :class:`P2pfleetError`."""
        with self._lock:
            if self.busy:
                raise usage_error("Another operation is running.", "Wait until it has ended.")
            if isinstance(request, Close):
                self.operation = None
                return
            name, arguments = self._command(request)
            self.operation = Operation(name)
            threading.Thread(
                target=self._run, args=(self.operation, arguments), daemon=True
            ).start()

    def _command(self, request: Start | Leave | Upgrade | Uninstall) -> tuple[str, list[str]]:
        last = self.operation
        shown = {last.name: last.result} if last and last.result else {}
        match request:
            case Start() if arguments := self.start_command():
                return "start", [*arguments, "--json"]
            case Leave(network):
                return "leave", ["leave", network]
            case Upgrade(None):
                return "check", ["upgrade", "--check", "--json"]
            case Upgrade(digest) if digest == shown.get("check", {}).get("digest"):
                return "upgrade", ["upgrade", "--yes", f"--expect={digest}", "--json"]
            case Uninstall(None):
                return "plan", ["uninstall", "--dry-run", "--json"]
            case Uninstall(delete) if "plan" in shown:
                data = ["--delete-data"] if delete else []
                return "uninstall", ["uninstall", "--yes", *data, "--json"]
        raise usage_error("The page is out of date.", "Reload it, and begin again.")

    def _run(self, operation: Operation, arguments: list[str]) -> None:
        try:
            result = self._follow(operation, arguments)
        except OSError as error:
            operation.error = f"The command could not be run: {error}"
            return
        if problem := result.get("error"):
            operation.error = f"{problem['message']} {problem.get('advice', '')}".strip()
        elif operation.name == "upgrade":
            self.upgraded.set()  # the next server reports the success
        elif operation.name == "start":
            self.operation = None
        else:
            operation.result = result

    def _follow(self, operation: Operation, arguments: list[str]) -> dict[str, Any]:
        """Run a command, copy its progress to ``operation``, and return its JSON document."""
        variables = {DATA_DIR_VARIABLE: str(self._home), "PYTHONIOENCODING": "utf-8:replace"}
        # Files, because a command that writes to a pipe fails once the dashboard has ended.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
            out, err = Path(scratch, "out"), Path(scratch, "err")
            with out.open("wb") as stdout, err.open("wb") as stderr:
                child = start_detached(
                    [*program(), *arguments], stdout=stdout, stderr=stderr,
                    env=os.environ | variables,
                )  # fmt: skip
            while True:
                code = child.poll()
                printed = out.read_text("utf-8", "replace")
                operation.lines = err.read_text("utf-8", "replace").splitlines()[-LINES_SHOWN:]
                # 'uninstall' prints its result, and ends this process before it ends itself.
                if code is not None or operation.name == "uninstall":
                    with suppress(ValueError):
                        return dict(json.loads(printed))
                if code == 0 and "--json" not in arguments:
                    return {"lines": printed.splitlines()}
                if code is not None:
                    last = "".join(operation.lines[-1:])
                    if not last.startswith("error: "):
                        last = f"The command ended with exit code {code}. {last}"
                    return {"error": {"message": last.removeprefix("error: ")}}
                time.sleep(POLL_S)
