"""Cache what tasks derive from a model's files, while this process computes them locally.

Each kind of value has room for one model, so a new model replaces the last. A value is used again
only if its files have the same inode, size, modification time and change time. Some
small values are also stored in the data folder, for later commands of the same build.
"""

import hashlib
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import msgspec

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import make_folder, replacing
from p2pfleet.installation.build import build_id
from p2pfleet.system.files import change_time_ns, opened

TICK_NS: Final = 20 * 10**6
COARSE_TICK_NS: Final = 2 * 10**9
"""Two writes within a tick can get one timestamp. The coarse one is for times in whole seconds."""
STORED_FOLDER: Final = "model-cache"


class FileVersion(NamedTuple):
    """What tells a file from one that has replaced it, or from itself after a write."""

    device: int
    inode: int
    size: int
    modified_ns: int
    changed_ns: int


class _Entry(NamedTuple):
    key: object
    versions: list[tuple[Path, FileVersion | None]]
    value: Any


_lock = threading.Lock()
_data_dirs: list[Path] = []
_entries: dict[str, list[_Entry]] = {}


@contextmanager
def caching_in(data_dir: Path) -> Iterator[None]:
    """Turn the cache on during the block. The last block to end empties the part in memory."""
    _data_dirs.append(data_dir)
    try:
        yield
    finally:
        with _lock:
            _data_dirs.remove(data_dir)
            if not _data_dirs:
                _entries.clear()


def cached[T](
    kind: str,
    key: object,
    compute: Callable[[], T],
    files: Iterable[Path | None] = (),
    *,
    usable: Callable[[T], bool] = lambda value: True,
    room: int = 1,
    stored: Any = None,
) -> T:
    """Return ``compute()``, or its earlier result, which callers must not change. Blocks.

    Args:
        kind: Names the values that replace each other.
        key: All that the value depends on besides ``files``. It is compared, not hashed.
        files: All that ``compute`` reads. They are not iterated while the cache is off.
        usable: Whether a value may be kept, and later whether it may be returned.
        room: How many values of this kind one model has.
        stored: The value's type, if it is to be stored. The ``repr`` of ``key`` must be complete.
    """
    if not (data_dirs := _data_dirs[-1:]):
        return compute()
    versions = versions_of(filter(None, files))
    found = [one for one in _entries.get(kind, ()) if (one.key, one.versions) == (key, versions)]
    if found and usable(found[0].value):
        return cast("T", found[0].value)
    settled = all(_settles(one.changed_ns) for _, one in versions if one is not None)
    # Times in whole seconds may be made up, as in a disk image that another one replaces.
    lasts = stored is not None and all(one.changed_ns % 10**9 for _, one in versions if one)
    if lasts and settled:
        file = data_dirs[0] / STORED_FOLDER / kind.replace(" ", "-")
        value = _stored(file, repr((build_id(), key, versions)), stored, compute, usable, room)
    else:
        value = compute()
    new = [_Entry(key, versions, value)] if settled and usable(value) else []
    with _lock:
        if _data_dirs:
            _entries[kind] = new + _entries.get(kind, [])[: room - 1]
    return value


def _stored[T](
    file: Path,
    key: str,
    kind: Any,
    compute: Callable[[], T],
    usable: Callable[[T], bool],
    room: int,
) -> T:
    """Read a value from ``file``, or compute it and add it. A damaged file is only a miss."""

    def digest(encoded: bytes) -> bytes:
        return hashlib.sha256(key.encode() + encoded).digest()

    entries: list[tuple[bytes, bytes]] = []
    with suppress(OSError, msgspec.DecodeError):
        entries = msgspec.msgpack.decode(file.read_bytes(), type=list[tuple[bytes, bytes]])
    for named, encoded in entries:
        if named == digest(encoded) and usable(value := msgspec.msgpack.decode(encoded, type=kind)):
            return cast("T", value)
    if usable(computed := compute()):
        encoded = msgspec.msgpack.encode(computed)
        with suppress(OSError, P2pfleetError):
            make_folder(file.parent)
            with replacing(file) as fresh:
                fresh.write_bytes(
                    msgspec.msgpack.encode([(digest(encoded), encoded), *entries][:room])
                )
    return computed


def versions_of(files: Iterable[Path]) -> list[tuple[Path, FileVersion | None]]:
    """Return each file's version; ``None`` if it cannot be opened."""
    return [(file, _version(file)) for file in files]


def _version(file: Path) -> FileVersion | None:
    try:
        # A network file system refreshes a file's attributes when it is opened.
        with opened(file, os.O_RDONLY) as descriptor:
            one, changed_ns = os.fstat(descriptor), change_time_ns(descriptor)
    except OSError:
        return None
    return FileVersion(one.st_dev, one.st_ino, one.st_size, one.st_mtime_ns, changed_ns)


def _settles(changed_ns: int) -> bool:
    """Wait until a further write would get another change time, unless that takes too long."""
    age_ns = time.time_ns() - changed_ns
    if not changed_ns % 10**9:
        return age_ns > COARSE_TICK_NS
    if age_ns < TICK_NS:
        time.sleep(TICK_NS / 10**9)
    return True
