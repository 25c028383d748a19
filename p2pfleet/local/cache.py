"""Keep the folders of ``--local`` and ``Client.local`` between runs, for a bounded time and size.

A command locks its folder while it runs. Whoever tries that lock holds the lock of the parent
folder, so a look at a folder is never mistaken for its use.
"""

import glob
import itertools
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import msgspec

from p2pfleet.adapters.control.client import ControlClient, NoAnswer
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import sha256
from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file
from p2pfleet.node.project.folders import project_folders
from p2pfleet.node.scratch import SCRATCH
from p2pfleet.node.signals import Interruptions
from p2pfleet.publishing.records.earlier_keys import earlier_folders
from p2pfleet.publishing.records.job_note import SUBMITTED
from p2pfleet.publishing.records.usage import RowFolder
from p2pfleet.system.files import cache_folder, is_own, locked, user_id

SAVED_DAYS = 30
UNSAVED_DAYS = 180
SAVED_BYTES = 20 * 2**30
HOME_VARIABLE = "P2PFLEET_LOCAL_DIR"

_RECORD = "kept.json"
_MARK = "unfinished-job"
"""Names the last unsaved job, so that a folder whose record is damaged or missing is kept."""
_NAME = re.compile(r"[0-9a-f]{12}-[0-9]+")


def key_of(*facts: object) -> str:
    """Hash ``facts`` to a key of :class:`Purpose`."""
    return sha256(ascii(facts).encode()).hex()[:12]


def size_text(size: int) -> str:
    """Format a number of bytes."""
    return f"{size / 2**30:.1f} GiB" if size >= 2**30 else f"{size / 2**20:.1f} MiB"


class Purpose(msgspec.Struct, frozen=True):
    """What a folder is wanted for.

    Attributes:
        key: Equal for all commands that may share a folder.
        command: Equal for a repeated command.
        inputs: Equal for commands that read the same files.
        title: Describes the folder to the user.
    """

    key: str
    command: str
    inputs: str = ""
    title: str = ""


class Use(msgspec.Struct):
    """The last run of a job: for which command, when, and whether the user got its results."""

    command: str
    inputs: str
    time_s: float
    saved: bool = False

    @property
    def until_s(self) -> float:
        """When it may be deleted for its age."""
        return self.time_s + 86_400 * (SAVED_DAYS if self.saved else UNSAVED_DAYS)


class _Record(msgspec.Struct):
    """``jobs`` are in the order of their last use. ``partials`` has stamps of files by output."""

    key: str = ""
    title: str = ""
    jobs: dict[str, Use] = {}
    partials: dict[str, dict[str, str]] = {}


class KeptFolder:
    """The folder of a local network. It outlives the command while its record has a job.

    Attributes:
        publisher: The publisher's data folder.
        client_network: The folder of the volunteers of ``Client.local``.
        displaced: The folder that suited ``purpose`` best was in use.
    """

    def __init__(self, path: Path, purpose: Purpose | None = None) -> None:
        self.path, self.publisher, self.displaced = path, path / "node-0", False
        self.client_network = path / "network"
        self.purpose = purpose or Purpose("", "")
        self.record = _read(path)

    @property
    def is_saved(self) -> bool:
        """Whether the user has the results of all its jobs."""
        return all(use.saved for use in self.record.jobs.values())

    @property
    def is_latest_saved(self) -> bool:
        """Whether the user has the results of the job that ran last. It has stopped all others."""
        return all(use.saved for use in list(self.record.jobs.values())[-1:])

    @property
    def is_interrupted(self) -> bool:
        """Whether this command has an unsaved job here."""
        return any(not use.saved for use in self._uses())

    @property
    def used_s(self) -> float:
        """The time of its last use."""
        return max((use.time_s for use in self.record.jobs.values()), default=0.0)

    @property
    def until_s(self) -> float:
        """When it may be deleted for its age."""
        return max((use.until_s for use in self.record.jobs.values()), default=0.0)

    def size(self, scratch: bool = True) -> int:
        """Return the bytes of its files. Nodes share a model through hard links.

        Args:
            scratch: Count what a command deletes when it ends: its copy of the model, and the
                volunteers' folders unless a job needs them to resume.
        """
        temporary = {self.publisher / SCRATCH, self.client_network}
        if self.is_latest_saved:
            temporary |= self.volunteers()
        sizes = {}
        for parent, folders, names in os.walk(self.path):
            folders[:] = [one for one in folders if scratch or Path(parent, one) not in temporary]
            for name in names:
                with suppress(OSError):
                    status = os.lstat(os.path.join(parent, name))
                    sizes[status.st_ino or (parent, name)] = status.st_size
        return sum(sizes.values())

    def volunteers(self) -> set[Path]:
        """Return the data folders of a command's volunteers."""
        return set(self.path.glob("node-*")) - {self.publisher}

    def has_node(self) -> bool:
        """Return whether a node runs here, as for ``job results``, which locks no kept folder."""
        with suppress(NoAnswer):  # it is suspended
            return ControlClient(self.publisher).alive()
        return True

    def forget_volunteers(self) -> None:
        """Keep the stopped publisher from dialling volunteers that were deleted."""
        from p2pfleet.adapters.store import SqliteStore

        if (file := self.publisher / "node.sqlite").exists() and not self.has_node():
            with suppress(P2pfleetError), closing(SqliteStore.open(file)) as store:
                store.forget_addresses()

    def whereabouts(self) -> str:
        """Say where it is, how large, and how to delete it."""
        delete = f"p2pfleet cache remove {self.path.name}"
        return f"{self.path} ({size_text(self.size(scratch=False))}); to delete: {delete}"

    def keep(self, job: str, saved: bool = False) -> None:
        """Record durably that this command uses ``job``.

        Once that is ``saved``, so are the command's earlier attempts.
        """
        record, purpose = self.record, self.purpose
        record.jobs.pop(job, None)
        record.jobs[job] = Use(purpose.command, purpose.inputs, time.time())
        record.title = purpose.title.encode(errors="replace").decode()
        if saved:
            for use in self._uses():
                use.saved = True
        self.save()

    def save(self) -> None:
        """Write the record. Raises :class:`P2pfleetError`."""
        unsaved = [job for job, use in self.record.jobs.items() if not use.saved]
        with os_errors_explained(self.path):
            replace_file(self.path / _RECORD, msgspec.json.encode(self.record))
            if unsaved:
                replace_file(self.path / _MARK, unsaved[-1].encode())
            else:
                (self.path / _MARK).unlink(missing_ok=True)

    def release(self) -> None:
        """Allow the folder to be deleted."""
        self.record.jobs.clear()
        for name in (_MARK, _RECORD):
            (self.path / name).unlink(missing_ok=True)

    def delete(self) -> None:
        """Delete an own or idle folder. A half-deleted one is never used."""
        with suppress(OSError):
            self.release()
            shutil.rmtree(self.path, ignore_errors=True)

    def make_room(self) -> str | None:
        """Delete other folders, oldest first, until the saved results fit ``SAVED_BYTES``.

        Returns:
            A job of this folder if that has to go first, or is too old; never its latest.
        """
        earlier = list(self.record.jobs.items())[:-1]
        if old := [job for job, use in earlier if use.until_s < time.time()]:
            return old[0]
        job = next((job for job, use in earlier if use.saved), None)
        with suppress(OSError), surveyed(self.path.parent) as (idle, _):
            others = [one for one in idle if one.is_saved and not one.has_node()]
            others.sort(key=lambda one: one.used_s)
            sizes = [one.size() for one in others]
            excess = self.size(scratch=False) + sum(sizes) - SAVED_BYTES
            for other, size in zip(others, sizes, strict=True):
                if excess <= 0 or (job and self.record.jobs[job].time_s < other.used_s):
                    break
                other.delete()
                excess -= size
            return job if excess > 0 else None
        return None

    def _uses(self) -> list[Use]:
        asked = self.purpose
        return [
            use
            for use in self.record.jobs.values()
            if use.command == asked.command and use.inputs in ("", asked.inputs)
        ]


def _read(path: Path) -> _Record:
    name = path.name.partition("-")[0]
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        return msgspec.json.decode((path / _RECORD).read_bytes(), type=_Record)
    with suppress(OSError):
        job = (path / _MARK).read_text("ascii", "replace")
        key = name if (path / _RECORD).exists() else ""  # the record is damaged
        return _Record(key, jobs={job: Use(name, "", (path / _MARK).stat().st_mtime)})
    return _Record()


def homes() -> list[Path]:
    """Return the place of the kept folders, and any that replaces it if it cannot be written."""
    if given := os.environ.get(HOME_VARIABLE):
        return [Path(given).expanduser().absolute()]
    return [cache_folder() / "local", Path(tempfile.gettempdir(), f"p2pfleet-local-{user_id()}")]


def local_publishers() -> list[Path]:
    """Return the publishers' data folders of all kept folders."""
    found: list[Path] = []
    for home in homes():
        with suppress(OSError):
            found += sorted(home.glob("*/node-0")) if is_own(home) else ()
    return found


def is_local(data_dir: Path) -> bool:
    """Whether ``data_dir`` is one of :func:`local_publishers`."""
    return data_dir in local_publishers()


def local_publisher_of(job: str) -> Path | None:
    """Return the data folder of the local job whose id begins with ``job``, if there is one."""
    notes = f"{SUBMITTED}/{glob.escape(job)}*"
    return next((one for one in local_publishers() if any(one.glob(notes))), None)


def row_folders(data_dir: Path, local: bool) -> list[RowFolder]:
    """Return the other folders in which a task in ``data_dir`` looks for rows, newest first.

    Those are the kept ones, and for a ``local`` task the projects of the default data folder too.
    The subfolders of earlier keys come last.
    """
    kept, projects = list[KeptFolder](), list[Path]()
    for home in homes():
        with suppress(OSError):
            paths = sorted(home.iterdir()) if is_own(home) else ()
            kept += (KeptFolder(path) for path in paths if _NAME.fullmatch(path.name))
    if local:
        with suppress(OSError, P2pfleetError):
            home = default_data_dir()
            projects = [*project_folders(home), *sorted(home.glob("networks/*"))]
    found = [RowFolder(one.publisher, True) for one in sorted(kept, key=lambda one: -one.used_s)]
    found += (RowFolder(path, False) for path in dict.fromkeys(projects))
    for project in dict.fromkeys([data_dir, *projects]):
        found += (RowFolder(path, False, project) for path in earlier_folders(project))
    return [one for one in found if one.path != data_dir]


@contextmanager
def surveyed(home: Path) -> Iterator[tuple[list[KeptFolder], list[KeptFolder]]]:
    """Yield the idle folders in ``home``, which no command takes meanwhile, and those in use."""
    if not is_own(home):
        raise PermissionError("it belongs to another user")
    with locked(home):
        idle, busy = list[KeptFolder](), list[KeptFolder]()
        for path in sorted(home.iterdir()):
            if _NAME.fullmatch(path.name) and path.is_dir():
                (busy if _is_in_use(path) else idle).append(KeptFolder(path))
        yield idle, busy


def _is_in_use(path: Path) -> bool:
    with suppress(OSError), locked(path, wait=False):
        return False
    return True


@contextmanager
def kept_folder(purpose: Purpose, interruptions: Interruptions) -> Iterator[KeptFolder]:
    """Yield the idle folder that suits ``purpose`` best, or a new one, and lock it meanwhile.

    Other folders that are too old are deleted.

    Raises:
        P2pfleetError: None of :func:`homes` can be written.
    """
    with ExitStack() as held:
        try:
            folder = _claim(homes()[0], purpose, held)
        except OSError:
            with os_errors_explained(home := homes()[-1]):
                folder = _claim(home, purpose, held)
        try:
            yield folder
        finally:
            with interruptions.held():
                if not folder.record.jobs:
                    folder.delete()


def _claim(home: Path, purpose: Purpose, held: ExitStack) -> KeptFolder:
    make_folder(home)
    with surveyed(home) as (idle, busy):
        suitable = [one for one in (*idle, *busy) if _suits(one, purpose)]
        suitable.sort(key=lambda one: _rank(one, purpose), reverse=True)
        folder = next((one for one in suitable if one in idle), None)
        for other in idle:
            if other is not folder and other.until_s < time.time() and not other.has_node():
                other.delete()
        if folder is None:
            paths = (home / f"{purpose.key}-{number}" for number in itertools.count(1))
            folder = KeptFolder(next(path for path in paths if not os.path.lexists(path)))
            folder.path.mkdir(mode=0o700)
            folder.record.key = purpose.key
        held.enter_context(locked(folder.path))
    folder.purpose, folder.displaced = purpose, bool(suitable) and folder is not suitable[0]
    return folder


def _suits(folder: KeptFolder, purpose: Purpose) -> bool:
    return bool(folder.record.jobs) and folder.record.key == purpose.key


def _rank(folder: KeptFolder, purpose: Purpose) -> tuple[float, ...]:
    """Return when this command last used ``folder``, when one with its inputs did, and any."""
    uses = folder.record.jobs.values()
    return (
        max((use.time_s for use in uses if use.command == purpose.command), default=0.0),
        max((use.time_s for use in uses if use.inputs == purpose.inputs), default=0.0),
        folder.used_s,
    )
