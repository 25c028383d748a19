"""Read one node over its control socket, with a cache that bounds what open pages cost it."""

import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.local.own_jobs import has_published
from p2pfleet.ports.control import BlockingLink, ControlMethod

READ_TIMEOUT_S: Final = 15.0
RETRY_S: Final = 0.8
ENTRIES_MAX: Final = 64


@dataclass
class Entry[Reply]:
    """The last answer to one request: its ``value``, or the ``error`` that prevented it."""

    value: Reply | None = None
    error: P2pfleetError | None = None
    at_s: float = -math.inf
    version: Hashable = None
    loading: threading.Lock = field(default_factory=threading.Lock)

    def due(self, every_s: float) -> bool:
        """Whether to ask again."""
        return time.monotonic() - self.at_s >= (RETRY_S if self.error else every_s)

    def load(self, fetch: Callable[[], Reply], version: Hashable = None) -> None:
        """Replace the answer."""
        try:
            self.value, self.error = fetch(), None
        except P2pfleetError as error:
            self.value, self.error = None, error
        self.at_s, self.version = time.monotonic(), version


class NodeReader:
    """The node in ``folder``, which may stop and start at any time. Methods block; any thread.

    A ``link`` answers in place of the node.
    """

    def __init__(self, folder: Path, link: BlockingLink | None = None) -> None:
        self.folder, self._link = folder, link
        self._stored: NodeReader | None = None
        self._opened = ExitStack()
        self._entries: OrderedDict[Hashable, Entry[Any]] = OrderedDict()
        self._lock = threading.Lock()

    def entry[Reply](
        self, method: ControlMethod[Reply], every_s: float, **params: Any
    ) -> Entry[Reply]:
        """Return the answer to ``method``, at most ``every_s`` seconds old."""
        entry = self._entry((method.name, *params.items()))
        with entry.loading:
            if entry.due(every_s):
                client = self._link or ControlClient(self.folder, READ_TIMEOUT_S)
                entry.load(partial(method.call_sync, client, **params))
        return entry

    def read[Reply](
        self, method: ControlMethod[Reply], every_s: float, **params: Any
    ) -> Reply | None:
        """Return the value of :meth:`entry`; ``None`` if the node did not give one."""
        return self.entry(method, every_s, **params).value

    def in_background[Reply](
        self,
        key: Hashable,
        fetch: Callable[[], Reply],
        every_s: float,
        version: Hashable = None,
        wait_s: float = 0.05,
    ) -> Entry[Reply]:
        """Return the last result of the slow ``fetch``, waiting at most ``wait_s`` for a new one.

        It is fetched again after ``every_s`` seconds. With a ``version``, only if that has changed.
        """
        entry = self._entry(key)
        outdated = version is None or entry.version != version or entry.error is not None
        if outdated and entry.due(every_s) and entry.loading.acquire(blocking=False):

            def load() -> None:
                try:
                    entry.load(fetch, version)
                finally:
                    entry.loading.release()

            thread = threading.Thread(target=load, daemon=True)
            thread.start()
            thread.join(wait_s)
        return entry

    def call(self, method: str, /, **params: Any) -> object:
        """Call ``method`` now, without the cache. Raises :class:`P2pfleetError`."""
        return (self._link or ControlClient(self.folder)).call(method, **params)

    def stored(self) -> NodeReader | None:
        """Return a reader of the jobs and reputations on disk, if the folder has published any."""
        if self._stored is None and has_published(self.folder):
            from p2pfleet.node.methods.stored_node import StoredNode

            with self._lock:
                link = self._opened.enter_context(closing(StoredNode(self.folder)))
                self._stored = self._stored or NodeReader(self.folder, link)
        return self._stored

    def close(self) -> None:
        """Release what :meth:`stored` has opened."""
        self._opened.close()

    def forget(self, *methods: str) -> None:
        """Drop the cached answers to ``methods``, after a change."""
        with self._lock:
            for key in [k for k in self._entries if isinstance(k, tuple) and k[0] in methods]:
                del self._entries[key]

    def _entry(self, key: Hashable) -> Entry[Any]:
        with self._lock:
            entry = self._entries.setdefault(key, Entry())
            self._entries.move_to_end(key)
            while len(self._entries) > ENTRIES_MAX:
                self._entries.popitem(last=False)
            return entry
