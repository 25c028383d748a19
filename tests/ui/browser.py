"""Headless Chromium, for the dashboard's tests, its benchmark and its screenshots."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, sync_playwright

NAMES = ("chromium", "chromium-browser", "google-chrome")
LAUNCHER = Path(__file__).with_name("chromium.sh")
MISSING = "no Chromium: apt-get install chromium, or name a browser in CHROMIUM"


def find_chromium() -> str | None:
    return os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, NAMES)), None)


@contextmanager
def chromium(gpu_flag: str = "--disable-gpu") -> Iterator[Browser]:
    program = find_chromium()
    if program is None:
        raise SystemExit(MISSING)
    # The browser's own background requests must not leave the machine.
    rules = "MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    flags = [gpu_flag, f"--host-resolver-rules={rules}"]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=LAUNCHER, args=flags, env={**os.environ, "CHROMIUM": program}
        )
        try:
            yield browser
        finally:
            browser.close()
