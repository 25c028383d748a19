"""Keep the folder of a ``--local`` network until its job ends, so that it can be resumed."""

from __future__ import annotations

import itertools
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file
from p2pfleet.node.signals import Interruptions
from p2pfleet.system.files import cache_folder, is_own, locked, user_id

KEPT_DAYS = 14

_MARK = "unfinished-job"


@dataclass(frozen=True, slots=True)
class KeptFolder:
    """A folder that outlives the command from :meth:`keep` until :meth:`release`."""

    path: Path

    @property
    def is_kept(self) -> bool:
        """Whether it has an unfinished job."""
        return (self.path / _MARK).exists()

    def keep(self, job: str) -> None:
        """Record that ``job`` is unfinished. This also survives a crash."""
        with os_errors_explained(self.path):
            replace_file(self.path / _MARK, job.encode())

    def release(self) -> None:
        """Allow the folder to be deleted."""
        (self.path / _MARK).unlink(missing_ok=True)


@contextmanager
def kept_folder(key: str, interruptions: Interruptions) -> Iterator[KeptFolder]:
    """Yield the folder for ``key``, as an earlier command left it, and lock it during the block.

    Equal commands that run at once get a folder each. Abandoned folders are deleted.

    Raises:
        P2pfleetError: Neither the cache folder nor the temporary folder can be written.
    """
    with ExitStack() as held:
        try:
            home = cache_folder() / "local"
            folder = _claim(home, key, held)
        except OSError:
            home = Path(tempfile.gettempdir(), f"p2pfleet-local-{user_id()}")
            with os_errors_explained(home):
                folder = _claim(home, key, held)
        try:
            yield folder
        finally:
            with interruptions.held():
                if not folder.is_kept:
                    shutil.rmtree(folder.path, ignore_errors=True)


def _claim(home: Path, key: str, held: ExitStack) -> KeptFolder:
    make_folder(home)
    if not is_own(home):
        raise PermissionError("it belongs to another user")
    with locked(home):
        for left in home.iterdir():
            with suppress(OSError), locked(left, wait=False):
                if _is_abandoned(left):
                    shutil.rmtree(left, ignore_errors=True)
        numbered = (home / f"{key}-{number}" for number in itertools.count(1))
        for path in itertools.chain(sorted(home.glob(f"{key}-*")), numbered):
            path.mkdir(mode=0o700, exist_ok=True)
            with suppress(BlockingIOError):
                held.enter_context(locked(path, wait=False))
                break
    return KeptFolder(path)


def _is_abandoned(folder: Path) -> bool:
    mark = folder / _MARK
    return not mark.exists() or time.time() - mark.stat().st_mtime > KEPT_DAYS * 86_400
