"""Hide the differences between versions of huggingface-hub.

transformers 4 needs a version below 1, which uses requests. Later versions use httpx or httpx2.
"""

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from huggingface_hub import constants, hf_hub_download, utils
from huggingface_hub.utils.tqdm import tqdm

from p2pfleet.system.internet.tls import client_context

_DOWNLOAD_BARS = ("huggingface_hub.http_get", "huggingface_hub.xet_get")


class _NoProgress(tqdm):  # type: ignore[misc]
    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options | {"disable": True})


def download_file(repository: str, file: str, *, progress: bool, **options: Any) -> str:
    """Call ``hf_hub_download``, with or without its progress bar."""
    if progress:
        return str(hf_hub_download(repository, file, **options))
    if "tqdm_class" in inspect.signature(hf_hub_download).parameters:
        return str(hf_hub_download(repository, file, tqdm_class=_NoProgress, **options))
    with _bars_hidden():
        return str(hf_hub_download(repository, file, **options))


@contextmanager
def _bars_hidden() -> Iterator[None]:
    """Hide the download bars of the whole process, unless the environment asks for them."""
    forced = constants.HF_HUB_DISABLE_PROGRESS_BARS is not None
    shown = [bar for bar in _DOWNLOAD_BARS if not (forced or utils.are_progress_bars_disabled(bar))]
    for bar in shown:
        utils.disable_progress_bars(bar)
    try:
        yield
    finally:
        for bar in shown:
            utils.enable_progress_bars(bar)


def use_our_roots() -> None:
    """Replace the hub's default client, for the whole process, with one that has our roots."""
    _http: Any = sys.modules.get("huggingface_hub.utils._http")

    def is_default(factory: str, default: str) -> bool:
        in_use = getattr(_http, factory, None)
        return in_use is not None and in_use is getattr(_http, default, None)

    def client() -> Any:
        with _http.default_client_factory() as usual:
            kept = ("event_hooks", "follow_redirects", "timeout")
            options = {name: getattr(usual, name) for name in kept}
        return type(usual)(verify=client_context(), **options)

    def session() -> Any:
        usual, context = _http._default_backend_factory(), client_context()
        adapter = usual.get_adapter("https://")
        adapter.poolmanager.connection_pool_kw["ssl_context"] = context
        adapter.proxy_manager_for = partial(adapter.proxy_manager_for, ssl_context=context)
        return usual

    if is_default("_GLOBAL_CLIENT_FACTORY", "default_client_factory"):
        _http.set_client_factory(client)
    elif is_default("_GLOBAL_BACKEND_FACTORY", "_default_backend_factory"):
        _http.configure_http_backend(session)
