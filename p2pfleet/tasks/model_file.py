"""Read the model that a task extends, and write the extended one unless the last task did."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models import read_parts, write_weights
from p2pfleet.models.cache import cached, versions_of
from p2pfleet.models.cached_files import onnx_paths
from p2pfleet.models.scratch_folders import folders_for
from p2pfleet.models.side_files import LOCATION
from p2pfleet.models.skeleton import Buffers, Skeleton, sha256_of

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

LinkStored = Callable[[bytes, Buffers, Path], bool]
"""Links a stored file with this SHA-256 and these bytes to the path, and tells if there was one."""


class _Written(NamedTuple):
    edited: bytes
    path: Path
    sha256: bytes
    versions: object


class ModelFile:
    """A published ONNX file.

    Attributes:
        skeleton: Its graph, without the large tensors.
        notes: How reading has changed it.
    """

    def __init__(self, path: Path) -> None:
        read = partial(read_parts, path, separate=True)
        data, self._weights, notes = read()
        self.skeleton = Skeleton(data, lambda: read()[0])
        self.notes = notes[bool(self._weights) :]  # publishing repeats the note on weights
        self._last: _Written | None = None

    @classmethod
    def read(cls, path: Path) -> ModelFile:
        """Read the file, unless it is in the cache. Raises :class:`P2pfleetError`."""
        return cached("published model", (), partial(cls, path), onnx_paths(path))

    def save(self, graph: Graph, path: Path) -> None:
        """Write and free the finished ``graph``, with any side file beside it."""
        with path.open("xb") as file:
            file.writelines(graph.with_tensors(graph.release()))
        write_weights(self._weights, path.parent)

    def write(self, graph: Graph, task: Path, link: LinkStored | None) -> tuple[Path, bytes]:
        """Save and free the finished ``graph``, for the task in the folder ``task``.

        Returns:
            A file that lasts as long as that folder, and its SHA-256 unless it has a side file.
        """
        edited, folders, last = graph.release(), folders_for(task), self._last
        same = folders and last and last.edited == edited and folders.hold(last.path.parent, task)
        if last and same and last.versions == _versions(last.path):
            return last.path, last.sha256
        model = graph.with_tensors(edited)
        digest = sha256_of(model)
        with os_errors_explained(task):
            path = (task if folders is None else folders.new(task)) / "model.onnx"
        with os_errors_explained(path):
            path.unlink(missing_ok=True)  # never write through a link into the store
            if link is None or not link(digest, model, path):
                with path.open("xb") as file:
                    file.writelines(model)
            write_weights(self._weights, path.parent)
        sha256 = b"" if self._weights else digest
        if folders is not None:
            self._last = _Written(edited, path, sha256, _versions(path))
        return path, sha256


def _versions(path: Path) -> object:
    return versions_of((path, path.with_name(LOCATION)))
