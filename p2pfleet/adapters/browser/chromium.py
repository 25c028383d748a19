"""Run an installed Chromium or Chrome without a window, for a tab that uses this machine's GPU."""

from __future__ import annotations

import json
import logging
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import trio

from p2pfleet.adapters.browser.messages import printable
from p2pfleet.adapters.browser.nurseries import background
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import os_errors_explained

log = logging.getLogger(__name__)

NAMES: Final = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
START_S, RESTART_S, STOP_S = 60.0, 30.0, 3.0
NOBODY: Final = 65534
_FLAGS: Final = (
    "--headless", "--remote-debugging-pipe", "--no-first-run", "--no-default-browser-check",
    "--no-proxy-server", "--no-pings", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-extensions", "--disable-breakpad",
    "--disable-default-apps", "--disable-features=MediaRouter", "--password-store=basic",
)  # fmt: skip
_VULKAN_FLAGS: Final = (
    "--enable-gpu", "--enable-features=Vulkan", "--use-angle=vulkan", "--disable-vulkan-surface",
)  # fmt: skip
# Chromium reads commands from descriptor 3 and answers on 4. It ends when they close, so it ends
# with this process, however that ends.
_THROUGH_PIPES: Final = ("/bin/sh", "-c", 'exec nice -n 19 "$@" 3<&0 4>&1 </dev/null >&2', "sh")


def find_chromium() -> str | None:
    """Return the program that ``CHROMIUM`` names, or else an installed Chromium or Chrome."""
    named = os.environ.get("CHROMIUM")
    return next(filter(None, map(shutil.which, [named] if named else NAMES)), None)


@asynccontextmanager
async def run_chromium(url: str, profile_folder: Path, gpu: bool = True) -> AsyncIterator[None]:
    """Keep ``url`` open in a browser while the block runs. It can reach no other host.

    The browser's sandbox stays on. That is impossible for root, whose browser therefore runs as
    ``nobody`` with a temporary profile. A browser that ends is started again.

    Raises:
        P2pfleetError: No browser is installed, or it does not start.
    """
    program = find_chromium()
    if program is None:
        raise P2pfleetError(
            "Neither Chromium nor Chrome was found.",
            "Install one (on Debian: apt-get install chromium), or name it in CHROMIUM.",
        )
    with _profile(profile_folder) as (folder, user):
        command = [
            *_THROUGH_PIPES, program, *_FLAGS, *_gpu_flags(gpu),
            f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {urlsplit(url).hostname}",
            f"--user-data-dir={folder}", "about:blank",
        ]  # fmt: skip

        async def keep_running(task_status: trio.TaskStatus[None]) -> None:
            reason = await _run(command, url, user, task_status)
            while True:
                log.warning("%s It is started again in %.0f s.", reason, RESTART_S)
                await trio.sleep(RESTART_S)
                try:
                    reason = await _run(command, url, user, trio.TASK_STATUS_IGNORED)
                except P2pfleetError as error:
                    reason = error.message

        async with background() as nursery:
            await nursery.start(keep_running)
            yield


def _gpu_flags(gpu: bool) -> list[str]:
    """Without a device, the flags for Vulkan would leave WebGPU without even a software adapter."""
    if not gpu:
        return ["--disable-gpu"]
    return ["--enable-unsafe-webgpu", *(_VULKAN_FLAGS if _devices() else ())]


def _devices() -> list[Path]:
    return [*Path("/dev/dri").glob("renderD*"), *Path("/dev").glob("nvidiactl")]


@contextmanager
def _profile(wanted: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the profile's folder, and the arguments of ``Popen`` that choose its user."""
    with ExitStack() as stack:
        with os_errors_explained(wanted):
            if os.geteuid():
                wanted.mkdir(0o700, parents=True, exist_ok=True)
                folder, user = wanted.absolute(), dict[str, Any]()
            else:
                temporary = tempfile.TemporaryDirectory(
                    prefix="p2pfleet-browser-", dir="/tmp", ignore_cleanup_errors=True
                )
                folder = Path(stack.enter_context(temporary))
                os.chown(folder, NOBODY, NOBODY)
                names = {"PATH": os.environ.get("PATH", os.defpath), "HOME": str(folder)}
                groups = sorted({device.stat().st_gid for device in _devices()} - {0})
                user = {"user": NOBODY, "group": NOBODY, "extra_groups": groups, "env": names}
        yield folder, user


async def _run(
    command: list[str], url: str, user: dict[str, Any], task_status: trio.TaskStatus[None]
) -> str:
    """Run the browser until it or its tab ends, and return why. Raises if it does not start."""
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    try:
        process = await trio.lowlevel.open_process(
            command, cwd="/", start_new_session=True, **pipes, **user
        )
    except OSError as error:
        raise P2pfleetError(f"The browser cannot be started: {error}.") from None
    assert process.stdin and process.stdout and process.stderr  # noqa: PT018
    said, started = bytearray(), False

    async def keep_last_words(stream: trio.abc.ReceiveStream) -> None:
        async for data in stream:
            said[:] = (said + data)[-4096:]

    try:
        async with background() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + START_S
            nursery.start_soon(keep_last_words, process.stderr)
            # The address holds a pairing code, which other users could read in a command line.
            calls = [
                {"id": 1, "method": "Target.setDiscoverTargets", "params": {"discover": True}},
                {"id": 2, "method": "Target.createTarget", "params": {"url": url}},
            ]
            with suppress(trio.BrokenResourceError):
                await process.stdin.send_all("".join(f"{json.dumps(c)}\0" for c in calls).encode())
            rest = b""
            async for data in process.stdout:
                *whole, rest = (rest + data).split(b"\0")
                messages = [json.loads(message) for message in whole]
                if any(one.get("id") == 2 and "result" in one for one in messages):
                    started, nursery.cancel_scope.deadline = True, float("inf")
                    task_status.started()
                if any(one.get("method") == "Target.targetCrashed" for one in messages):
                    break
            await trio.sleep(0.1)  # for its last words
    finally:
        await _stop(process)
    lines = said.decode(errors="replace").splitlines()
    last = printable(next((line for line in lines if "FATAL" in line), "".join(lines[-1:])))
    if started:
        return "The browser or its tab has ended."
    raise P2pfleetError(
        f"The browser did not start: {last.rstrip('.') or 'it gave no reason'}.",
        "Its sandbox needs user namespaces, or on Debian the package chromium-sandbox.",
    )


async def _stop(process: trio.Process) -> None:
    with trio.CancelScope(shield=True):
        for pipe in filter(None, (process.stdin, process.stdout, process.stderr)):
            await pipe.aclose()
        with trio.move_on_after(STOP_S):
            await process.wait()
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
