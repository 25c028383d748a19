"""A local server of browser downloads."""

from __future__ import annotations

import os
import tempfile
import threading
import time
import zipfile
from collections.abc import Iterator
from http.server import HTTPServer
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.browser import headless_shell
from p2pfleet.system import browsers
from tests.support.browser.pages import OnlyOurAgent

OLD, NEW, NEWEST = "152.0.7977.54", "152.0.7977.82", "153.0.8010.37"
TOP = "chrome-headless-shell-mac-arm64"


class Google:
    """The two addresses of Chrome for Testing, and the node's cache."""

    def __init__(self, folder: Path) -> None:
        self.site, self.cache = folder / "site", folder / "chrome-headless-shell"
        self.site.mkdir()
        self.cache.mkdir()  # open to the user that root's browser runs as
        self.stable = self.site / "chrome-for-testing" / "LATEST_RELEASE_STABLE"
        self.stable.parent.mkdir()
        self.asked: list[str] = []

    def release(self, version: str, program: str = "", name: str = "chrome-headless-shell") -> Path:
        path = self.site / f"chrome-for-testing-public/{version}/mac-arm64/{TOP}.zip"
        path.parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr(f"{TOP}/{name}", program or version)
            archive.writestr(f"{TOP}/icudtl.dat", bytes(10_000))
        self.stable.write_text(version)
        return path

    def let_pass(self, hours: float) -> None:
        for file in filter(Path.is_file, self.cache.iterdir()):
            os.utime(file, (time.time(), file.stat().st_mtime - hours * 3600))

    def kept(self) -> list[str]:
        return sorted(one.name for one in self.cache.iterdir() if one.is_dir())


@pytest.fixture
def google(monkeypatch: pytest.MonkeyPatch) -> Iterator[Google]:
    class Handler(OnlyOurAgent):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments, directory=found.site)

        def log_request(self, *_: Any) -> None:
            found.asked.append(self.path)

    with tempfile.TemporaryDirectory() as folder, HTTPServer(("127.0.0.1", 0), Handler) as server:
        Path(folder).chmod(0o755)
        found = Google(Path(folder))
        for name in ("STABLE_URL", "DOWNLOADS_URL"):
            path = getattr(headless_shell, name).split("/", 3)[3]
            url = f"http://127.0.0.1:{server.server_port}/{path}"
            monkeypatch.setattr(headless_shell, name, url)
        monkeypatch.setattr(headless_shell, "cache_folder", lambda: Path(folder))
        monkeypatch.setattr(browsers, "SHELL_PLATFORM", "mac-arm64")
        monkeypatch.delenv("CHROMIUM", raising=False)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield found
        server.shutdown()
