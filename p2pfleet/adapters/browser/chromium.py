"""Run Edge, Chrome or Chromium without a window, for tabs on this machine."""

import json
import logging
import math
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import urlsplit

import trio

from p2pfleet.adapters.browser.headless_shell import fetch_shell
from p2pfleet.adapters.browser.messages import printable
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.system import browsers
from p2pfleet.system.browsers import find_browser as find_chromium
from p2pfleet.system.linux.snaps import snap_name, snap_obstacle
from p2pfleet.system.nurseries import background

__all__ = ["current_chromium", "find_chromium", "run_chromium"]

log = logging.getLogger(__name__)

START_S, RESTART_S, STOP_S = 60.0, 30.0, 3.0
_FEATURES_OFF: Final = (
    "MediaRouter",
    "WebUIOmniboxPopup", "WebUIOmniboxAimPopup",  # a renderer process for the unseen address bar
    # Edge would sign in with the user's Windows account, and register itself on macOS.
    "msImplicitSignin", "msForceBrowserSignIn", "msEdgeUpdateLaunchServicesPreferredVersion",
)  # fmt: skip
_FLAGS: Final = (
    "--headless", "--no-first-run", "--no-default-browser-check", "--no-service-autorun",
    "--no-proxy-server", "--no-pings", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-extensions", "--disable-breakpad",
    "--disable-default-apps", "--password-store=basic", "--use-mock-keychain",
    f"--disable-features={','.join(_FEATURES_OFF)}",
    "--site-per-process",  # the default, except in chrome-headless-shell
    # Windows runs a tab in the background on efficiency cores only.
    "--disable-backgrounding-occluded-windows", "--disable-renderer-backgrounding",
)  # fmt: skip


def current_chromium(traffic: TrafficLimit = UNLIMITED) -> str:
    """Return the program to start, after downloading or updating it on macOS. Blocks.

    Raises:
        P2pfleetError: No browser is installed that can start here, or the download failed.
    """
    if platform := browsers.shell_platform():
        return str(fetch_shell(platform, traffic))
    if program := find_chromium():
        if snap_name(program) and (obstacle := snap_obstacle()):
            raise P2pfleetError(*obstacle)
        return program
    raise P2pfleetError(f"No {browsers.BROWSERS} was found.", browsers.INSTALL_ADVICE)


@asynccontextmanager
async def run_chromium(
    url: str | Sequence[str], profile_folder: Path, gpu: bool = True, program: str | None = None
) -> AsyncIterator[None]:
    """Keep a tab open for each ``url`` while the block runs. They can reach no other host.

    The browser's sandbox stays on. A browser that ends is started again.

    Raises:
        P2pfleetError: No browser is installed, or it does not start.
    """
    urls = [url] if isinstance(url, str) else url
    if program is None:
        program = await trio.to_thread.run_sync(current_chromium, abandon_on_cancel=True)
    with ExitStack() as stack:
        with os_errors_explained(profile_folder):
            folder, user = stack.enter_context(browsers.profile(profile_folder, program))
        arguments = [
            *_FLAGS, *(browsers.gpu_flags() if gpu else ["--disable-gpu"]),
            f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {urlsplit(urls[0]).hostname}",
            f"--user-data-dir={folder}", "about:blank",
        ]  # fmt: skip
        run = partial(_run, partial(browsers.start_browser, program, arguments, user), urls)

        async def keep_running(task_status: trio.TaskStatus[None]) -> None:
            reason = await run(task_status)
            while True:
                log.warning("%s It is started again in %.0f s.", reason, RESTART_S)
                await trio.sleep(RESTART_S)
                try:
                    reason = await run(trio.TASK_STATUS_IGNORED)
                except P2pfleetError as error:
                    reason = error.message

        async with background() as nursery:
            await nursery.start(keep_running)
            yield


async def _run(
    start: Callable[[], browsers.Browser], urls: Sequence[str], task_status: trio.TaskStatus[None]
) -> str:
    """Run the browser until it or a tab ends, and return why. Raises if it does not start."""
    try:
        browser = start()
    except OSError as error:
        raise P2pfleetError(f"The browser cannot be started: {error}.") from None
    said, started = bytearray(), False

    async def keep_last_words() -> None:
        while data := await _read(browser.errors):
            said[:] = (said + data)[-4096:]

    def call(number: int, method: str, **params: Any) -> None:
        """A message is far smaller than a pipe's buffer, and the next waits for its reply."""
        message = json.dumps({"id": number, "method": method, "params": params})
        with suppress(OSError):  # a browser that has ended shows at the next read
            browser.commands.write(f"{message}\0".encode())

    try:
        async with background() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + START_S
            nursery.start_soon(keep_last_words)
            call(0, "Target.setDiscoverTargets", discover=True)
            rest = b""
            while data := await _read(browser.replies):
                *whole, rest = (rest + data).split(b"\0")
                messages = [json.loads(message) for message in whole]
                for done in [one["id"] for one in messages if "result" in one]:
                    if done < len(urls):
                        # An address holds a secret, which others could read in a command line.
                        # The browser slows down a tab that another one in its window hides.
                        call(done + 1, "Target.createTarget", url=urls[done], newWindow=True)
                        nursery.cancel_scope.deadline = trio.current_time() + START_S
                    else:
                        started, nursery.cancel_scope.deadline = True, math.inf
                        task_status.started()
                if any(one.get("method") == "Target.targetCrashed" for one in messages):
                    break
            await trio.sleep(0.1)  # for its last words
    finally:
        await _stop(browser)
    lines = said.decode(errors="replace").splitlines()
    last = printable(next((line for line in lines if "FATAL" in line), "".join(lines[-1:])))
    if started:
        return "The browser or its tab has ended."
    raise P2pfleetError(
        f"The browser did not start: {last.rstrip('.') or 'it gave no reason'}.",
        browsers.START_ADVICE,
    )


async def _read(pipe: IO[bytes]) -> bytes:
    """Read in a thread, because Windows cannot poll a pipe. It ends when the browser does."""
    return await trio.to_thread.run_sync(
        pipe.read, 2**16, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
    )


async def _stop(browser: browsers.Browser) -> None:
    def stop() -> None:
        browser.commands.close()
        with suppress(subprocess.TimeoutExpired):
            browser.process.wait(STOP_S)
        browser.kill()
        browser.process.wait()
        browser.replies.close()
        browser.errors.close()

    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(stop)
