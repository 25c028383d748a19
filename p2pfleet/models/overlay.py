"""Present files of several repositories, or of a subfolder, as one repository."""

from collections.abc import Mapping
from pathlib import Path

from p2pfleet.models.layout import CLIP_FOLDER, Repository, has_safetensors


class Overlay:
    """A :class:`Repository` named like ``top``. ``files`` has each file's origin and name there."""

    def __init__(self, top: Repository, files: Mapping[str, tuple[Repository, str]]) -> None:
        self.spec, self.name, self.revision, self.files = top.spec, top.name, top.revision, files

    def size(self, file: str) -> int:
        """Return the size of ``file`` in bytes, or 0 if it is not known."""
        origin, name = self.files[file]
        return origin.size(name)

    def fetch(self, file: str) -> Path:
        """Return ``file`` on this machine."""
        origin, name = self.files[file]
        return origin.fetch(name)


def flattened(repository: Repository) -> Repository:
    """Move the files of sentence-transformers' CLIP module to the top, if there are any."""
    inner = [file for file in repository.files if file.startswith(CLIP_FOLDER)]
    if not inner or has_safetensors(repository):
        return repository
    files = {
        one.removeprefix(CLIP_FOLDER): (repository, one) for one in (*repository.files, *inner)
    }
    return Overlay(repository, files)
