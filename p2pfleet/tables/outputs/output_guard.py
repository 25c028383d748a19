"""Replace earlier outputs without losing their results, or what the user has made of them.

The cache folder has a small record of each path that was written. Whatever does not match its
record is renamed instead of replaced, so a lost record costs at most a needless copy. Beside a
record lie the lock of its path, the names of its inputs, which run wrote it, and its coverage.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from p2pfleet.core.errors import option, usage_error
from p2pfleet.durable_file import make_folder, replacing
from p2pfleet.system.files import after_fork, cache_folder, open_file, replace, try_lock

if TYPE_CHECKING:
    from p2pfleet.tables.inputs.evidence import Stated
    from p2pfleet.tables.outputs.coverage import Coverage

NOTES_MAX = 5
_REASONS = {
    "changed": "was changed after p2pfleet wrote it",
    "unknown": "was already there, and p2pfleet has no record of writing it",
    "limit": "may have had more rows than this run with {limit}",
    "unfinished": "may have results that this job lacks",
    "other_job": "had the results of another task or model",
}


class Kept(NamedTuple):
    """What was at ``path`` is now at ``copy``, which is ``path`` if it was left in place."""

    path: Path
    copy: Path
    reason: str


class _Record(msgspec.Struct, frozen=True):
    digest: str
    limit: int | None = None
    coverage: str = ""
    """The hash of the coverage of the results that the file was made from."""


class OutputGuard:
    """Decides what may be replaced, and keeps the rest. Methods raise :class:`OSError`.

    Args:
        note: Is told of what was kept.
        limit: The new results have at most so many of the input's rows.
        temporary: Nothing will replace the outputs, so they get no records.
    """

    def __init__(
        self,
        note: Callable[[str], None] = lambda text: None,
        limit: int | None = None,
        temporary: bool = False,
    ) -> None:
        self.kept: list[Kept] = []
        self._note, self._limit, self._temporary = note, limit, temporary
        self._coverage, self._unsaved = "", dict[Path, bytes]()
        # By the hash of an earlier coverage: whether the new results lack some of its results.
        self._worse_than: dict[str, bool] = {}
        self._worse_than_unknown = False
        self._without_results: set[str] = set()
        self._written: set[Path] = set()
        self._folder: tuple[Path, Path] | None = None

    def fields(self) -> dict[str, list[dict[str, str]]]:
        """Return the JSON field ``kept``, if anything was."""
        kept = [{key: str(value) for key, value in one._asdict().items()} for one in self.kept]
        return {"kept": kept} if kept else {}

    def expect(self, output: Path, new: Coverage, errors: int = 0) -> None:
        """Compare the ``new`` results for ``output`` and its side files with the earlier ones.

        The number of ``errors`` that those had stands in for a coverage that was not recorded.
        """
        from p2pfleet.tables.outputs.coverage import ANSWERED

        file, data = record_path(output).with_suffix(".rows"), new.encode()
        self._coverage, self._unsaved = hashlib.sha256(data).hexdigest(), {file: data}
        self._worse_than, self._worse_than_unknown = {}, new.may_lack_results(errors)
        with suppress(OSError):
            old = new.decode(data := file.read_bytes())
            self._worse_than[name := hashlib.sha256(data).hexdigest()] = new.lacks_results_of(old)
            self._without_results = set() if old.count(ANSWERED) else {name}
        self._worse_than[self._coverage] = False

    def may_have_results(self, path: Path) -> bool:
        """Whether the output at ``path``, which exists, is not recorded as one without results."""
        record = _recorded(path)
        return record is None or record.coverage not in self._without_results

    def reason(self, path: Path, digest: str, stated: Stated | None = None) -> str:
        """Say why the content ``digest`` must be kept, if so. Its evidence may have ``stated``."""
        record, signed = _recorded(path), stated.sha256 if stated else ""
        if record is None or record.digest != digest:
            if digest != signed:
                return "changed" if record or signed else "unknown"
            record = _Record(digest)
        if stated and digest == signed and stated.units == 0:
            return ""
        if self._worse_than.get(record.coverage, self._worse_than_unknown):
            return "unfinished"
        is_cut = self._limit and (record.limit is None or record.limit > self._limit)
        return "limit" if is_cut else ""

    def remember(self, path: Path, digest: str) -> None:
        """Record what was just written to ``path``."""
        self._written.add(path)
        if self._temporary:
            return
        with suppress(OSError):
            make_folder((record := record_path(path)).parent)
            record.write_bytes(msgspec.json.encode(_Record(digest, self._limit, self._coverage)))
            while self._unsaved:
                Path.write_bytes(*self._unsaved.popitem())

    def leave(self, path: Path) -> None:
        """Report that ``path`` stays in place, because there is no result to replace it with."""
        self.kept.append(Kept(path, path, "unfinished"))
        self._note(f"this job has no result, so nothing is written, and {path} is left as it is")

    def tell(self, kept: Kept) -> None:
        """Report something that was kept."""
        self.kept.append(kept)
        why = _REASONS[kept.reason].format(limit=option("limit", self._limit))
        where = "left as it is" if kept.copy == kept.path else f"kept as {kept.copy}"
        if len(self.kept) <= NOTES_MAX:
            self._note(f"{kept.path} {why}, so it is {where}")
        elif len(self.kept) == NOTES_MAX + 1:
            self._note(f"further files are kept too; the next is {kept.copy}")

    def make_room(self, path: Path, new: str = "", stated: Stated | None = None) -> Path | None:
        """Rename the file at ``path`` if the content ``new`` must not replace it; say where to."""
        if not path.is_file() or not path.stat().st_size:
            return None
        old = "unreadable"
        with suppress(PermissionError):
            old = sha256_of(path)
        if old == new or not (reason := self.reason(path, old, stated)):
            return None
        if self._folder:
            copy = self._folder[1] / path.relative_to(self._folder[0])
            copy.parent.mkdir(parents=True, exist_ok=True)
        else:
            copy = kept_path(path, path.suffix)
        replace(path, copy)
        self.tell(Kept(path, copy, reason))
        return copy

    @contextmanager
    def replacing(self, path: Path) -> Iterator[Path]:
        """Like ``durable_file.replacing``, but keep the earlier file if that is necessary."""
        with replacing(path) as part:
            yield part
            self.make_room(path, digest := sha256_of(part))
        self.remember(path, digest)

    def update(self, path: Path, data: bytes) -> None:
        """Write a file, unless the user has edited these very ``data``, as subtitles often are."""
        record, digest = _recorded(path), hashlib.sha256(data).hexdigest()
        with suppress(OSError):
            if record and record.digest == digest and path.read_bytes() not in (data, b""):
                self._written.add(path)
                self.tell(Kept(path, path, "changed"))
                return
        with self.replacing(path) as part:
            part.write_bytes(data)

    def remove(self, path: Path) -> None:
        """Delete or rename an earlier output that the new results do not have."""
        self.make_room(path)
        path.unlink(missing_ok=True)
        with suppress(OSError):
            record_path(path).unlink()

    @contextmanager
    def filling(self, folder: Path, suffix: str) -> Iterator[None]:
        """After the block, remove the outputs in ``folder`` that it has not written again.

        What must be kept goes into one folder beside it. The user's own files stay.
        """
        self._folder = folder, kept_path(folder)
        try:
            yield
            written = set(map(_spelling, self._written))
            for path in sorted(folder.rglob(f"*{suffix}")):
                if _spelling(path) not in written and _recorded(path):
                    self.remove(path)
        finally:
            self._folder = None


_locks: set[int] = set()


def _close_locks() -> None:
    while _locks:
        os.close(_locks.pop())


after_fork(_close_locks)


@contextmanager
def claimed(path: Path | None, inputs: Iterable[Path] = ()) -> Iterator[None]:
    """Be the only writer of ``path`` during the block, and record its ``inputs`` if it is written.

    The lock ends with the process. If the cache folder has no locks, the block runs without one.

    Raises:
        P2pfleetError: Another command or call has claimed it.
    """
    if path is None:
        yield
        return
    record, lock = record_path(path.resolve() if os.path.isdir(path) else path), -1
    names = sorted(set(map(os.path.realpath, inputs)) - {os.path.realpath(path)})
    before = _modified(path)
    try:
        try:
            make_folder(record.parent)
            _locks.add(lock := open_file(record.with_suffix(".lock"), os.O_RDWR | os.O_CREAT))
            try_lock(lock)
        except BlockingIOError:
            raise usage_error(
                f"another command or call is writing {path}.",
                f"Wait until it ends, or choose another {option('output')}.",
            ) from None
        except OSError:
            pass
        yield
        if names and _modified(path) != before:
            with suppress(OSError):
                record.with_suffix(".inputs").write_text(json.dumps(names), "ascii")
    finally:
        if lock in _locks:
            _locks.remove(lock)
            os.close(lock)


def recorded_inputs(path: Path) -> list[str]:
    """Return the real paths of the inputs that ``path`` was made from, if they are known."""
    with suppress(OSError, ValueError, TypeError):
        return list(map(str, json.loads(record_path(path).with_suffix(".inputs").read_bytes())))
    return []


def has_record(path: Path) -> bool:
    """Whether p2pfleet has written to ``path``."""
    return _recorded(path) is not None


def _modified(path: Path) -> tuple[int, int] | None:
    with suppress(OSError):
        return path.stat().st_ino, path.stat().st_mtime_ns
    return None


def kept_path(path: Path, suffix: str = "") -> Path:
    """Return an unused name beside ``path``, such as ``labels.kept-1.csv``."""
    stem = path.name.removesuffix(suffix)
    paths = (path.with_name(f"{stem}.kept-{number}{suffix}") for number in itertools.count(1))
    return next(one for one in paths if not os.path.lexists(one))


def sha256_of(path: Path) -> str:
    """Hash a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _spelling(path: Path) -> str:
    """Return what is equal for two names that some file system takes for one file."""
    return unicodedata.normalize("NFC", str(path)).casefold()


def record_path(path: Path) -> Path:
    """Return where the record of an output is. Other facts about it have a suffix."""
    name = os.fsencode(os.path.normcase(path.parent.resolve() / path.name))
    return cache_folder() / "written" / hashlib.sha256(name).hexdigest()[:32]


def _recorded(path: Path) -> _Record | None:
    try:
        return msgspec.json.decode(record_path(path).read_bytes(), type=_Record)
    except OSError, msgspec.MsgspecError:
        return None
