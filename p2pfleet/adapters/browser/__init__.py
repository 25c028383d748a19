"""Browser tabs as a back end: onnxruntime-web in a Worker, reached by a WebSocket.

``protocol/tab-connection.md`` describes the connection. ``script/`` is the tab's side of it.
"""

from p2pfleet.adapters.browser.admission import admission
from p2pfleet.adapters.browser.chromium import current_chromium, find_chromium, run_chromium
from p2pfleet.adapters.browser.config import VISITORS_SOCKET, TabsConfig
from p2pfleet.adapters.browser.engine import fetch_engine
from p2pfleet.adapters.browser.server import serve_tabs

__all__ = [
    "VISITORS_SOCKET",
    "TabsConfig",
    "admission",
    "current_chromium",
    "fetch_engine",
    "find_chromium",
    "run_chromium",
    "serve_tabs",
]
