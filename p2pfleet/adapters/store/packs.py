"""Store blobs and packs on disk by CID, within a quota.

``root`` contains ``blobs/`` (see ``blob_files``), ``partial/`` (downloads), ``temporary/`` (cleared
at start-up) and ``packs.sqlite`` (see ``pack_index``). A file is renamed before its row is added
and deleted after its row is removed; opening repairs what a crash left in between.
"""

import hashlib
import logging
import math
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path

from p2pfleet.adapters.store.blob_files import BlobFiles, named_cid
from p2pfleet.adapters.store.pack_index import BlobLocation, Member, PackIndex
from p2pfleet.adapters.store.partial import FilePartial
from p2pfleet.adapters.store.piece_file import size_in_pieces
from p2pfleet.core.errors import DiskTrouble, ExitCode, P2pfleetError, QuotaFull, option
from p2pfleet.core.model.ids import (
    Cid,
    cid_from_sha256,
    cid_of,
    cid_text,
)
from p2pfleet.core.model.job import MAX_EXPIRY_MS, BlobRef
from p2pfleet.durable_file import (
    FREE_SPACE,
    MIN_FREE_BYTES,
    make_folder,
    os_errors_explained,
    replacing,
)
from p2pfleet.system.files import open_to_read

_log = logging.getLogger(__name__)

QUOTA_SETTING = "disk_mb"
NEARLY_FULL_BYTES = 16 * 2**20
_MEGABYTE = 2**20
_PROBE_BYTES = 2**20
_BLOCK_BYTES = 4096
_USES_REMEMBERED = 256


class FilePacks:
    """The port ``Packs`` on a folder. Every method blocks and may be called from any thread.

    ``quota_bytes`` bounds blobs and arriving blobs together; ``min_free_bytes`` of the disk stay
    free for others. What nobody needs goes when room is needed (see ``PackIndex.evictable``);
    after that, arriving blobs that nobody holds or pinned. :meth:`sweep` deletes garbage earlier.

    ``is_own`` tells the pins of the user's own jobs by their owner. What they need is exempt from
    the quota. So are the outputs that were saved last, which the next run is likely to reuse.

    A path that ``locate`` returned may vanish when its blob is not pinned and is evicted; whoever
    opens it must be ready for FileNotFoundError. The caller holds the lock of the data folder.
    """

    def __init__(
        self,
        root: Path,
        quota_bytes: int,
        min_free_bytes: int = MIN_FREE_BYTES,
        is_own: Callable[[bytes], bool] = lambda owner: False,
    ) -> None:
        """Open or make the folder ``root`` and put right what a crash left.

        Raises :class:`P2pfleetError` when the folder or its index cannot be used.
        """
        self._root = root
        self._quota_bytes = quota_bytes
        self._min_free_bytes = min_free_bytes
        self._is_own = is_own
        self._exempt: dict[Cid, int] | None = None  # known only once the quota seems full
        self._trim_due = False
        self._lock = threading.RLock()
        self._uses: dict[Cid, int] = {}
        self._reserved_bytes = self._aside_bytes = 0
        self._arriving: dict[str, int] = {}
        self._live: weakref.WeakValueDictionary[str, FilePartial] = weakref.WeakValueDictionary()
        with os_errors_explained(root):
            make_folder(root)
            self._partial_folder = root / "partial"
            make_folder(self._partial_folder)
            self._files = BlobFiles(root)
        indexed = (root / "packs.sqlite").exists()
        self._index = PackIndex.open(root / "packs.sqlite")
        try:
            with os_errors_explained(root):
                self._files.remove_temporary()
                if not indexed:
                    found = (cid for _, _, files in self._files.ranges() for cid in files)
                    self._index.add_orphans(found, int(time.time()))
                self._reconcile()
                self._find_arriving()
            self._kept_bytes = self._index.total_bytes()
            self._last_use = self._index.last_use()
            # The owner may have lowered the quota since; what is pinned stays nevertheless.
            with suppress(P2pfleetError):
                self._make_room(0)
        except BaseException:
            self._index.close()
            raise

    def close(self) -> None:
        """Write down the last uses and close the index; idempotent. Nothing else needs it."""
        with self._lock:
            with suppress(P2pfleetError):
                self._note_uses()
            self._index.close()

    @property
    def used_bytes(self) -> int:
        """The size of all blobs: kept, arriving, and being written."""
        with self._lock:
            return self._kept_bytes + sum(self._arriving.values()) + self._reserved_bytes

    def set_aside(self, other_bytes: int) -> None:
        """Leave part of the quota to other files and to the blobs' last blocks, evicting for it.

        Raises:
            P2pfleetError: The pinned blobs are larger than the rest. No more are accepted then.
        """
        with self._lock:
            self._aside_bytes = other_bytes + self._index.count() * _BLOCK_BYTES
            self._make_room(0)

    # ---- adding ------------------------------------------------------------------------------

    def add(self, data: bytes, cid: Cid | None = None, owner: bytes | None = None) -> Cid:
        """Keep one blob durably; see the port."""
        cid = cid or cid_of(data)
        if owner is not None or self.locate(cid) is None:
            self._keep_new(cid, data, (), owner)
        return cid

    def add_pack(
        self, members: Sequence[bytes], owner: bytes | None = None
    ) -> list[tuple[Cid, int, int]]:
        """Keep several blobs durably in one file: their bytes, one behind the other. The file is
        pinned for ``owner``, which is one row where its members would be many.

        Returns (pack CID, offset, length) of each; each can be located by its own CID as well.
        Raises :class:`P2pfleetError` (quota, disk), and ValueError for no members at all.
        """
        if not members:
            raise ValueError("a pack has at least one member")
        rows: list[Member] = []
        length = 0
        for member in members:
            rows.append(Member(cid_of(member), length, len(member)))
            length += len(member)
        data = b"".join(members)
        pack = cid_of(data)
        self._keep_new(pack, data, rows, owner)
        return [(pack, row.offset, row.length) for row in rows]

    def add_member(self, ref: BlobRef) -> None:
        """Index a range of a stored blob under its own CID, after checking it; see the port."""
        member = Member(cid_from_sha256(ref.sha256), ref.offset, ref.length)
        digest, end = hashlib.sha256(), ref.offset + ref.length
        starts = range(ref.offset, end, _MEGABYTE)  # a host's memory may be smaller than a model
        for data in self.ranges([(ref.cid, at, min(_MEGABYTE, end - at)) for at in starts]):
            digest.update(data or b"")
        if digest.digest() != ref.sha256:
            return
        with self._lock:
            place = self._place(ref.cid)
            if place is not None and place.blob == ref.cid:
                self._index.add(ref.cid, place.length, [member], self._last_use)

    def partial(self, ref: BlobRef) -> FilePartial:
        """Begin or continue to fetch. The finished range is kept under the CID of its SHA-256.

        What an earlier process, or an earlier holder that let go, had written is there again.
        While another holder fetches the same range, this one begins a file of its own: neither can
        spoil the other's bytes, and the second to finish just finds the blob kept.
        """
        stem = f"{cid_text(cid_from_sha256(ref.sha256))}.{ref.length}"
        with self._lock, os_errors_explained(self._partial_folder):
            name, number = f"{stem}.part", 0
            while name in self._live:
                number += 1
                name = f"{stem}.{number}.part"
            path = self._partial_folder / name
            present = path.stat().st_size if path.exists() else 0
            if present > ref.length and present != size_in_pieces(ref.length):
                path.unlink()
                present = 0
            self._note_arriving(name, present)
            partial = FilePartial(ref, path, present, self._resize, self._keep_arrived)
            self._live[name] = partial
            return partial

    def link_from(self, other: Path, ref: BlobRef) -> None:
        """Keep a blob of the store in the folder ``other`` as a hard link.

        Lookups check its length and reads its hash. Does nothing if the blob is here, or cannot be
        linked.
        """
        cid = cid_from_sha256(ref.sha256)
        source = other / self._files.path_of(cid).relative_to(self._root)
        path = self._partial_folder / f"{cid_text(cid)}.link"
        with suppress(OSError, P2pfleetError):
            if self.has(cid):
                return
            path.hardlink_to(source)
            try:
                self._resize(path, ref.length)
                self._keep_arrived(path, cid, ref.length)
            finally:
                self._resize(path, 0)
                path.unlink(missing_ok=True)

    def take_over(self, other: FilePacks, owner: bytes) -> None:
        """Keep and pin what ``owner`` needs in ``other``, which nobody else may be using.

        The files are linked where that is possible, and the quota does not apply, since they are
        on the disk already. It can be repeated. Raises :class:`P2pfleetError`.
        """
        ((_, blobs),) = other._index.held_by([owner])
        for cid, length in blobs.items():
            source, path = other._files.path_of(cid), self._partial_folder / f"{cid_text(cid)}.link"
            with self._lock, os_errors_explained(path):
                try:
                    path.hardlink_to(source)
                except OSError:
                    with replacing(path) as copy:
                        shutil.copyfile(source, copy)
                try:
                    self._publish(path, cid, length, other._index.members_of(cid), owner)
                finally:
                    path.unlink(missing_ok=True)

    # ---- looking up --------------------------------------------------------------------------

    def locate(self, cid: Cid) -> tuple[Path, int, int] | None:
        with self._lock:
            place = self._place(cid)
            if place is None:
                return None
            return self._files.path_of(place.blob), place.offset, place.length

    def has(self, cid: Cid) -> bool:
        """Whether ``cid`` is here, as a blob or as a member of a pack."""
        return self.locate(cid) is not None

    def lacking_bytes(self, refs: Sequence[BlobRef]) -> int:
        """Return the bytes still to download; see the port."""
        blobs = {ref.cid: ref for ref in refs}
        total = sum(ref.length for ref in blobs.values())
        room = max(0, self._quota_bytes - self._aside_bytes)
        if total > room:
            raise P2pfleetError(
                f"it needs {math.ceil(total / _MEGABYTE):,} MiB of disk, and {QUOTA_SETTING} "
                f"leaves {room // _MEGABYTE:,} MiB for this project's jobs"
            )
        lacking = [ref for cid, ref in blobs.items() if not self.has(cid)]
        return sum(ref.length - self.partial(ref).present for ref in lacking)

    def read(self, cid: Cid) -> bytes:
        """The blob's bytes, verified.

        Raises KeyError if it is not here; if its bytes are not what its CID says, the file is
        deleted (it can be fetched or computed again) and :class:`P2pfleetError` raised.
        """
        while True:
            with self._lock:
                place = self._place(cid)
            if place is None:
                raise KeyError(cid_text(cid))
            path = self._files.path_of(place.blob)
            with os_errors_explained(path):
                try:
                    with open_to_read(path) as file:
                        file.seek(place.offset)
                        data = file.read(place.length)
                except FileNotFoundError:
                    continue  # evicted since it was located
            if cid_of(data) == cid:
                return data
            with self._lock:
                self._drop([place.blob])
            raise P2pfleetError(
                f"the stored blob {cid_text(cid)} was damaged and has been deleted.",
                "It will be fetched or computed again if needed. If this recurs, check the disk.",
                ExitCode.DAMAGED,
            )

    def read_each(self, cids: Sequence[Cid]) -> Iterator[bytes | Exception]:
        """What :meth:`read` returns or raises for each; see the port."""
        with self._lock:
            places = self._places(cids)
        spans = [places[cid][:3] if cid in places else None for cid in cids]
        for cid, data in zip(cids, self._files.read_spans(spans), strict=True):
            try:
                yield data if data is not None and cid_of(data) == cid else self.read(cid)
            except (KeyError, P2pfleetError) as error:
                yield error

    def ranges(
        self, wanted: Sequence[tuple[Cid, int, int]], room: float = math.inf
    ) -> Iterator[bytes | None]:
        """The bytes of each (blob, offset, length), unchecked; see the port."""
        with self._lock:
            places = self._places([cid for cid, _, _ in wanted])
        spans: list[tuple[Cid, int, int] | None] = []
        for cid, offset, length in wanted:
            place = places.get(cid)
            if place is None or offset + length > place.length or length > room:
                spans.append(None)
            else:
                spans.append((place.blob, place.offset + offset, length))
                room -= length
        return self._files.read_spans(spans)

    # ---- pins --------------------------------------------------------------------------------

    def pin(self, owner: bytes, cids: Sequence[Cid]) -> None:
        """Keep these as long as ``owner`` (a job id) needs them; the rest may be evicted.

        Adds to the owner's earlier pins, durably. What is not here yet is kept once it comes; a
        pinned member keeps its whole pack.
        """
        with self._lock:
            self._index.pin(owner, cids)
            self._pinned(owner, cids)

    def pin_present(self, owner: bytes, cids: Sequence[Cid]) -> set[Cid]:
        with self._lock:
            here = self._places(cids)
            if here:
                self.pin(owner, list(here))
        return set(here)

    def unpin(self, owner: bytes, cids: Sequence[Cid] | None = None) -> None:
        with self._lock:
            self._index.unpin(owner, cids)
            if self._is_own(owner):
                self._exempt, self._trim_due = None, True

    def discard(self, cids: Sequence[Cid]) -> None:
        with self._lock:
            self._drop(self._index.unpinned(cids))

    def spare(self, owner: bytes, but: Sequence[Cid] = (), inputs: Sequence[Cid] = ()) -> None:
        """Keep what ``owner`` pinned only as long as nobody needs the room, ``but`` for these.

        The ``inputs`` are evicted before the rest.
        """
        with self._lock:
            self._index.spare(owner, but, inputs, int(time.time()))
            self._exempt, self._trim_due = None, True

    def pinned_bytes(self) -> dict[bytes, int]:
        """Return how much each job of another publisher has pinned."""
        with self._lock:
            held = self._index.held_by(self.foreign_owners())
            return {owner: sum(blobs.values()) for owner, blobs in held}

    def has_spare(self, owner: bytes) -> bool:
        """Whether :meth:`spare` was called for ``owner``."""
        with self._lock:
            return self._index.has_spare(owner)

    def owners(self) -> list[bytes]:
        """Whoever pinned something."""
        with self._lock:
            return self._index.owners()

    def remove(self, owner: bytes) -> int:
        """Delete what ``owner`` pinned and nobody else; how many bytes that were.

        The pins go last: what a crash left of them says that this has to be done again.
        """
        with self._lock:
            blobs = self._index.only_of(owner)
            self._drop([cid for cid, _ in blobs])
            self._index.unpin(owner)
            self._exempt = None
        return sum(length for _, length in blobs)

    # ---- the blobs of other publishers' jobs ---------------------------------------------------

    def foreign_owners(self) -> list[bytes]:
        """Return the jobs of other publishers that have pinned something."""
        return [owner for owner in self.owners() if not self._is_own(owner)]

    def add_models(self, owner: bytes, cids: Sequence[Cid]) -> None:
        with self._lock:
            self._index.add_models(owner, cids, int(time.time()))

    def models(self) -> set[Cid]:
        with self._lock:
            return self._index.models()

    def unmarked(self, models: Iterable[Cid]) -> set[Cid]:
        """Return those of ``models`` that are here, and were not given to :meth:`add_models`."""
        with self._lock:
            return set(self._index.places(list(set(models) - self._index.models()), any_copy=True))

    def release(self, owner: bytes, cids: Sequence[Cid] | None = None) -> None:
        with self._lock:
            if cids is None:
                self._index.release(owner, int(time.time()))
            else:
                self._index.loosen(owner, cids)

    def keep_outputs(self, owner: bytes, outputs: Callable[[], Iterable[Cid]]) -> None:
        """Release an expired job, but for its ``outputs``. They are evicted last. Idempotent."""
        with self._lock:
            if self._index.has_only_kept(owner):
                return
        cids = list(outputs())
        with self._lock:
            blobs = {place.blob for place in self._index.places(cids, any_copy=True).values()}
            self._index.release(owner, int(time.time()), blobs)

    def disown(self, owner: bytes) -> None:
        """Turn the blobs of a job that the store has lost into orphans."""
        with self._lock:
            self._index.add_orphans(self._index.pins_of(owner), int(time.time()))
            self.unpin(owner)

    def sweep(self, before_s: float, keep_orphans: bool, cached: Container[Cid] = ()) -> None:
        """Delete the blobs and partial downloads that nobody has pinned.

        Args:
            before_s: Models and orphans go only if they were last used before this time.
            keep_orphans: Keep orphans of any age.
            cached: The unpinned inputs of open jobs, which stay.
        """
        with self._lock, os_errors_explained(self._partial_folder):
            arriving = {name: named_cid(name.partition(".")[0]) for name in self._arriving}
            self._index.expire(before_s, keep_orphans, set(arriving.values()))
            for name, cid in arriving.items():
                if cid is not None and cid not in cached and not self._index.is_wanted(cid):
                    (self._partial_folder / name).unlink(missing_ok=True)
                    del self._arriving[name]
        number = 0
        while True:
            with self._lock:  # page by page, so that open jobs go on meanwhile
                if not (page := self._index.garbage(number)):
                    return
                number = page[-1][0]
                self._drop([cid for _, cid in page if cid not in cached])

    def erase_deleted(self) -> bool:
        """Remove the traces of deleted blobs from the index; ``False`` if a reader prevents it."""
        with self._lock:
            return self._index.erase_deleted()

    # ---- keeping (under the lock, but for the writing of bytes) --------------------------------

    def _keep_new(
        self, cid: Cid, data: bytes, members: Sequence[Member], owner: bytes | None = None
    ) -> None:
        length = len(data)
        with self._lock:
            if self._is_here(cid):
                self._use(cid)
                self._index.add(cid, length, members, self._last_use, owner)
                self._pinned(owner, [cid])
                return
            self._make_room(length, self._for_own_job(cid, owner))
            self._reserved_bytes += length
        try:
            with os_errors_explained(self._root):
                file = self._files.write_temporary((data,))
        except BaseException:
            with self._lock:
                self._reserved_bytes -= length
            raise
        with self._lock:
            # Together with counting it as kept, so that nobody sees it counted twice.
            self._reserved_bytes -= length
            try:
                self._publish(file, cid, length, members, owner)
            finally:
                file.unlink(missing_ok=True)

    def _keep_arrived(self, path: Path, cid: Cid, length: int) -> None:
        with self._lock:
            self._publish(path, cid, length, (), None)
            self._arriving.pop(path.name, None)
            self._live.pop(path.name, None)
            path.unlink(missing_ok=True)

    def _publish(
        self, file: Path, cid: Cid, length: int, members: Sequence[Member], owner: bytes | None
    ) -> None:
        self._use(cid)
        if self._is_here(cid):
            self._index.add(cid, length, members, self._last_use, owner)
            return
        with os_errors_explained(self._root):
            self._files.publish(file, cid)
        try:
            self._index.add(cid, length, members, self._last_use, owner)
        except BaseException:
            with suppress(OSError):
                self._files.path_of(cid).rename(file)
            raise
        self._kept_bytes += length
        if self._exempt is not None and self._for_own_job(cid, owner):
            self._exempt[cid] = length

    def _resize(self, path: Path, size: int) -> None:
        with self._lock:
            growth = size - self._arriving.get(path.name, 0)
            if growth > 0:
                cid = named_cid(path.name.partition(".")[0])
                self._make_room(growth, cid is not None and self._for_own_job(cid))
            self._note_arriving(path.name, size)

    def _note_arriving(self, name: str, size: int) -> None:
        if size:
            self._arriving[name] = size
        else:
            self._arriving.pop(name, None)

    # ---- finding (under the lock) --------------------------------------------------------------

    def _place(self, cid: Cid) -> BlobLocation | None:
        return self._places([cid], any_copy=False).get(cid)

    def _places(self, cids: Iterable[Cid], any_copy: bool = True) -> dict[Cid, BlobLocation]:
        wanted = list(dict.fromkeys(cids))
        while True:
            places = self._index.places(wanted, any_copy)
            blobs = {place.blob: place.blob_length for place in places.values()}
            gone = [blob for blob, length in blobs.items() if not self._file_fits(blob, length)]
            if not gone:
                break
            for blob in gone:
                _log.warning("the file of blob %s is missing or truncated", cid_text(blob))
            self._drop(gone)
        for blob in blobs:
            self._use(blob)
        return places

    def _is_here(self, cid: Cid) -> bool:
        place = self._place(cid)
        return place is not None and place.blob == cid

    def _file_fits(self, blob: Cid, length: int) -> bool:
        with os_errors_explained(self._root):
            try:
                return self._files.path_of(blob).stat().st_size == length
            except FileNotFoundError:
                return False

    def _use(self, blob: Cid) -> None:
        self._last_use += 1
        self._uses[blob] = self._last_use
        # A use is no reason to wait for the disk: they are written down now and then.
        if len(self._uses) >= _USES_REMEMBERED:
            try:
                self._note_uses()
            except P2pfleetError as error:
                _log.warning("cannot save the last-use times of blobs: %s", error)
                self._uses.clear()

    def _note_uses(self) -> None:
        if self._uses:
            self._index.note_use(self._uses)
            self._uses.clear()

    # ---- room (under the lock) -----------------------------------------------------------------

    def _for_own_job(self, cid: Cid, owner: bytes | None = None) -> bool:
        return any(map(self._is_own, self._index.pinned_by(cid) if owner is None else [owner]))

    def _pinned(self, owner: bytes | None, cids: Sequence[Cid]) -> None:
        if self._exempt is not None and owner is not None and self._is_own(owner):
            places = self._index.places(cids, any_copy=True).values()
            self._exempt.update((place.blob, place.blob_length) for place in places)

    def _exempt_blobs(self) -> dict[Cid, int]:
        if self._exempt is None:
            held = self._index.held_by(filter(self._is_own, self._index.owners()))
            self._exempt = dict(chain.from_iterable(blobs.items() for _, blobs in held))
        return self._exempt

    def _make_room(self, need_bytes: int, own: bool = False) -> None:
        """Evict until ``need_bytes`` more fit the disk and, unless they are ``own``, the quota."""
        if not own:
            self._fit_quota(need_bytes)
        elif self._trim_due:  # a node that only publishes has no other occasion
            self._trim_due = False
            with suppress(QuotaFull):
                self._fit_quota(0)
        with os_errors_explained(self._root):
            free_bytes = shutil.disk_usage(self._root).free
        missing = self._reserved_bytes + need_bytes + self._min_free_bytes - free_bytes
        if not self._evict(missing, ()):
            raise self._no_room(free_bytes, missing, own)

    def _fit_quota(self, need_bytes: int) -> None:
        missing = self.used_bytes + self._aside_bytes + need_bytes - self._quota_bytes
        exempt = self._exempt_blobs() if missing > 0 else {}
        if not self._evict(missing - sum(exempt.values()), exempt):
            raise QuotaFull(
                f"the disk quota of {self._quota_bytes // _MEGABYTE} MB is used up.",
                f"Raise {QUOTA_SETTING} in the configuration, or wait until other jobs end.",
            )

    def _evict(self, missing: int, exempt: Container[Cid]) -> bool:
        """Free ``missing`` bytes, or else nothing; return whether that was possible."""
        if missing <= 0:
            return True
        self._note_uses()
        blobs: list[Cid] = []
        partials: list[str] = []
        found = 0
        for cid, length in self._index.evictable():
            if cid in exempt:
                continue
            blobs.append(cid)
            found += length
            if found >= missing:
                break
        else:
            for name, size in self._idle_arriving():
                partials.append(name)
                found += size
                if found >= missing:
                    break
        if found < missing:
            return False
        self._drop(blobs)
        for name in partials:
            with os_errors_explained(self._partial_folder):
                (self._partial_folder / name).unlink(missing_ok=True)
            self._arriving.pop(name, None)
        return True

    def _no_room(self, free_bytes: int, missing: int, own: bool) -> P2pfleetError:
        # A disk that is full for everything keeps the node from working; one that is too small for
        # this blob only keeps it from this job. An own job waits in either case.
        full = free_bytes < self._min_free_bytes + NEARLY_FULL_BYTES
        large = missing > self._min_free_bytes + NEARLY_FULL_BYTES
        remedy = f"free {math.ceil(missing / _MEGABYTE) + 100:,} MB there" if large else FREE_SPACE
        kind = partial(DiskTrouble, remedy=remedy) if full or own else P2pfleetError
        return kind(
            f"only {free_bytes // _MEGABYTE} MB are free on the disk that holds {self._root}, and "
            f"{self._min_free_bytes // _MEGABYTE} MB must stay free.",
            f"Free some space there, or choose another {option('data_dir')}.",
        )

    def check_room(self) -> None:
        """Write something small where blobs are written. Raises :class:`P2pfleetError`."""
        with self._lock:
            self._make_room(_PROBE_BYTES, own=True)  # a full quota is no fault of the disk
        with os_errors_explained(self._root):
            self._files.write_temporary((bytes(_PROBE_BYTES),)).unlink(missing_ok=True)

    def _idle_arriving(self) -> Iterator[tuple[str, int]]:
        for name, size in sorted(self._arriving.items()):
            if name not in self._live:
                cid = _arriving_cid(name)
                if cid is None or not self._index.pinned_by(cid):
                    yield name, size

    def _drop(self, blobs: Sequence[Cid]) -> None:
        if not blobs:
            return
        self._index.remove(blobs)
        self._kept_bytes = self._index.total_bytes()
        for blob in blobs:
            self._uses.pop(blob, None)
            if self._exempt:
                self._exempt.pop(blob, None)
            with os_errors_explained(self._root):
                self._files.remove(blob)

    # ---- opening -----------------------------------------------------------------------------

    def _reconcile(self) -> None:
        for low, high, files in self._files.ranges():
            rows = self._index.blobs_between(low, high)
            gone = [cid for cid, length in rows.items() if files.get(cid) != length]
            if gone:
                _log.warning("%d stored blobs are missing or truncated", len(gone))
                self._index.remove(gone)
            for cid, length in files.items():
                if rows.get(cid) == length:
                    continue
                # Named but not entered (a crash between the two), or the index is new.
                if self._files.is_whole(cid):
                    self._index.add(cid, length, (), 0)
                else:
                    self._files.remove(cid)

    def _find_arriving(self) -> None:
        oldest = time.time() - MAX_EXPIRY_MS / 1000
        for path in sorted(self._partial_folder.iterdir()):
            status = path.stat(follow_symlinks=False)
            if _arriving_cid(path.name) is None or status.st_mtime < oldest:
                path.unlink(missing_ok=True)
            else:
                self._arriving[path.name] = status.st_size


def _arriving_cid(name: str) -> Cid | None:
    """The CID of a resumable arriving file, ``<cid>.<length>.part``; ``None`` for another name."""
    parts = name.split(".")
    if len(parts) != 3 or parts[2] != "part" or not parts[1].isdigit():
        return None
    return named_cid(parts[0])
