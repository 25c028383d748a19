"""The files of a tab: its page, the modules of its script, and the engine."""

import base64
import gzip
import hashlib
import html
import logging
import math
import re
from pathlib import Path
from typing import Final

import trio

from p2pfleet.adapters.browser import engine
from p2pfleet.adapters.browser.config import TabsConfig
from p2pfleet.adapters.browser.http import ALWAYS, NOT_FOUND, Response, plain
from p2pfleet.core.errors import P2pfleetError

log = logging.getLogger(__name__)

SCRIPT: Final = Path(__file__).with_name("script")
ENGINE_PATH: Final = f"engine-{engine.VERSION}-2/"
"""Browsers keep these files with their headers, so other headers need another suffix."""
ENGINE_WAIT_S, ENGINE_RETRY_S = 5.0, 60.0
"""A failed download is repeated after the first time, which doubles up to the second."""
_SCRIPTS: Final = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'"
_OPENER: Final = {"Cross-Origin-Opener-Policy": "same-origin"}
_EMBEDDER: Final = {"Cross-Origin-Embedder-Policy": "require-corp"}
"""Both isolate a page on HTTPS, as WebAssembly's threads require. Its Workers need the second."""
_FOR_VISITORS: Final = (
    "This tab computes parts of the project's jobs, under a key of its own. It reads none of your "
    "files, and the project's server sees your address. Stop or close the tab at any time."
)
_FOR_OWNERS: Final = (
    "This tab computes for your node, and pauses when the node does. Keep the page open. Stop or "
    "close it at any time; no work is lost."
)


def size_text(mebibytes: int) -> str:
    """Write a size as the project's page and the tab's state it."""
    return f"{mebibytes // 1024:,} GiB" if mebibytes % 1024 == 0 else f"{mebibytes:,} MiB"


def download_notice(model_bytes: int) -> str:
    """Say what pressing Start downloads."""
    return (
        f"Start downloads a program of {engine.CPU_MB} MiB ({engine.CPU_MB + engine.GPU_MB} MiB "
        "with a GPU). Each job adds its inputs and a model of up to "
        f"{size_text(math.ceil(model_bytes / 2**20))}."
    )


class Site:
    """Answers requests for files. All but the page are gzipped and never change.

    Attributes:
        build: A hash of the script, which is part of its modules' paths.
    """

    def __init__(self, config: TabsConfig, nursery: trio.Nursery) -> None:
        self._config, self._nursery = config, nursery
        sources = {path.name: path.read_bytes() for path in sorted(SCRIPT.glob("*.js"))}
        self.build = hashlib.sha256(b"\0".join(sources.values())).hexdigest()[:16]
        self._boot = sources.pop("boot.js").decode()
        self._style = (SCRIPT / "page.css").read_text(encoding="utf-8")
        self._template = (SCRIPT / "page.html").read_text(encoding="utf-8")
        self._files = {
            f"script-{self.build}/{name}": _constant(name, gzip.compress(source))
            for name, source in sources.items()
        }
        self._fetched: trio.Event | None = None
        self._retry_s, self._pause_s = math.inf, ENGINE_WAIT_S / 2

    async def get(self, path: str) -> Response:
        """Return the response for a path without its leading slash."""
        if not path:
            return self._page()
        if path.startswith(ENGINE_PATH) and path.removeprefix(ENGINE_PATH) in engine.FILES:
            return self._files.get(path) or await self._engine(path)
        return self._files.get(path) or NOT_FOUND

    def _page(self) -> Response:
        config, largest = self._config, self._config.largest_model()
        texts = {
            "title": config.title() if callable(config.title) else config.title,
            "awake": " while there is work" if config.visitors else "",
            "about": _FOR_VISITORS if config.visitors else _FOR_OWNERS,
            "notice": download_notice(largest),
            "download": str(largest),
            "visitor": "yes" if config.visitors else "",
            "build": self.build,
            "engine": ENGINE_PATH,
        }
        parts = {key: html.escape(text) for key, text in texts.items()}
        parts |= {"style": self._style, "boot": self._boot}
        page = re.sub(r"\{\{(\w+)\}\}", lambda found: parts[found[1]], self._template)
        policy = (
            f"{_SCRIPTS} {_hashed(self._boot)}; style-src {_hashed(self._style)}; img-src data:; "
            "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )
        headers = {
            "Content-Type": "text/html; charset=utf-8",
            "Cache-Control": "no-cache",
            "Content-Security-Policy": policy,
        }
        if config.visitors:  # a node counts each of its owner's tabs as one core
            headers |= _OPENER | _EMBEDDER
        return Response(200, ALWAYS | headers, page.encode(errors="replace"))

    async def _engine(self, path: str) -> Response:
        if self._fetched is None or trio.current_time() >= self._retry_s:
            self._fetched, self._retry_s = trio.Event(), math.inf
            self._nursery.start_soon(self._fetch, self._fetched)
        with trio.move_on_after(ENGINE_WAIT_S):
            await self._fetched.wait()
        if self._retry_s < math.inf:
            return plain(503, "The node could not download the engine. Its owner's log says why.")
        return self._files.get(path) or plain(503, "The node is downloading the engine.")

    async def _fetch(self, fetched: trio.Event) -> None:
        try:
            files = await trio.to_thread.run_sync(
                engine.fetch_engine, self._config.engine_folder, abandon_on_cancel=True
            )
            self._files |= {ENGINE_PATH + name: _constant(name, files[name]) for name in files}
        except Exception as error:  # a visitor's request must not end the node
            log.warning("%s", error, exc_info=not isinstance(error, P2pfleetError))
            self._pause_s = min(2 * self._pause_s, ENGINE_RETRY_S)
            self._retry_s = trio.current_time() + self._pause_s
        self._config.on_engine(self._retry_s == math.inf)
        fetched.set()


def _constant(name: str, gzipped: bytes) -> Response:
    headers = {
        "Content-Type": "application/wasm" if name.endswith(".wasm") else "text/javascript",
        "Content-Encoding": "gzip",
        "Cache-Control": "public, max-age=31536000, immutable",
        "Content-Security-Policy": _SCRIPTS,  # a Worker, and so a model, can connect to nothing
    }
    return Response(200, ALWAYS | _EMBEDDER | headers, gzipped)


def _hashed(source: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()}'"
