"""Keep the models that tasks write while an offline node runs, so that later tasks reuse them."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from p2pfleet.models.cache import caching_in


class ModelFolders:
    """Scratch folders in ``data_dir`` for the models that tasks write. They outlive a task."""

    def __init__(self, data_dir: Path, make: Callable[[], AbstractContextManager[Path]]) -> None:
        self.data_dir, self._make = data_dir, make
        self._held: dict[Path, tuple[ExitStack, list[Path]]] = {}

    def new(self, task: Path) -> Path:
        """Make a folder for the task in the folder ``task``, and delete those of ended tasks."""
        with _lock:
            for folder, (_, tasks) in list(self._held.items()):
                if not any(map(Path.exists, tasks)):
                    self._held.pop(folder)[0].close()
            closing = ExitStack()
            folder = closing.enter_context(self._make())
            self._held[folder] = closing, [task]
        return folder

    def hold(self, folder: Path, task: Path) -> bool:
        """Keep ``folder`` for a further task; return whether it is still there."""
        with _lock:
            if folder in self._held:
                _, tasks = self._held[folder]
                tasks[:] = [*filter(Path.exists, tasks), task]
            return folder in self._held

    def close(self) -> None:
        """Delete all folders."""
        while self._held:
            self._held.popitem()[1][0].close()


_lock = threading.Lock()
_nodes: list[ModelFolders] = []


@contextmanager
def caching_models(folders: ModelFolders) -> Iterator[None]:
    """Turn the cache on for an offline node, which also keeps the models that tasks write."""
    _nodes.append(folders)
    try:
        with caching_in(folders.data_dir):
            yield
    finally:
        with _lock:
            _nodes.remove(folders)
            folders.close()


def folders_for(task: Path) -> ModelFolders | None:
    """Return the folders of the offline node whose data folder holds the folder ``task``."""
    return next((one for one in list(_nodes) if task.is_relative_to(one.data_dir)), None)
