"""Windows' handles, access control lists, locks, job objects and power throttling."""

import sys

assert sys.platform == "win32"

import ctypes
import errno
import msvcrt
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

import pywintypes
import win32api
import win32con
import win32event
import win32file
import win32job
import win32security
import winerror

_SHARE_ALL: Final = (
    win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE | win32file.FILE_SHARE_DELETE
)
_DACL: Final = win32security.DACL_SECURITY_INFORMATION
# The system, administrators (who can take any file anyway), and two names of a file's owner.
_TRUSTED: Final = ("S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4")
_LOCK_OFFSET: Final = 2**31 - 2
"""Locks are mandatory, so the locked byte lies beyond a lock file's contents."""
_RETRY_S: Final = 0.02
_POWER_THROTTLING: Final = 4  # ProcessPowerThrottling
_UNTHROTTLED: Final = (1, 1, 0)
"""PROCESS_POWER_THROTTLING_STATE: version 1; EXECUTION_SPEED is under our control, and off."""
_jobs: list[Any] = []


@contextmanager
def os_errors(path: Path | None = None) -> Iterator[None]:
    """Raise pywin32's errors as the matching :class:`OSError`."""
    try:
        yield
    except pywintypes.error as error:
        name = None if path is None else os.fspath(path)
        raise OSError(0, error.strerror.rstrip("."), name, error.winerror) from None


@cache
def user_sid() -> str:
    """Return the security identifier of this process's user."""
    token = win32security.OpenProcessToken(win32api.GetCurrentProcess(), win32con.TOKEN_QUERY)
    sid = win32security.GetTokenInformation(token, win32security.TokenUser)[0]
    return str(win32security.ConvertSidToStringSid(sid))


@cache
def _owner_only(folder: bool) -> Any:
    """Return security attributes that inherit nothing, and admit no other ordinary user."""
    flags = "OICI" if folder else ""
    entries = "".join(f"(A;{flags};FA;;;{who})" for who in (user_sid(), "SY", "BA"))
    attributes: Any = win32security.SECURITY_ATTRIBUTES()
    attributes.bInheritHandle = False
    attributes.SECURITY_DESCRIPTOR = (
        win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(f"D:P{entries}", 1)
    )
    return attributes


def change_time_ns(descriptor: int) -> int:
    """Return a file's change time, since 1970. Python's ``st_ctime`` is its creation time."""
    basic_info = (ctypes.c_int64 * 5)()  # four times, in 100 ns since 1601, and the attributes
    handle, size = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor)), ctypes.sizeof(basic_info)
    if not ctypes.windll.kernel32.GetFileInformationByHandleEx(handle, 0, basic_info, size):
        return time.time_ns()  # it may have changed at any time
    return int(basic_info[3] or basic_info[2]) * 100 - 11_644_473_600 * 10**9


def open_file(path: Path, flags: int) -> int:
    """As ``os.open``, but others may rename or delete the open file."""
    access = 0 if flags & os.O_WRONLY else win32file.GENERIC_READ
    access |= win32file.GENERIC_WRITE if flags & (os.O_WRONLY | os.O_RDWR) else 0
    creation = win32file.OPEN_EXISTING
    if flags & os.O_CREAT:
        creation = win32file.CREATE_NEW if flags & os.O_EXCL else win32file.OPEN_ALWAYS
    attributes = _owner_only(False) if flags & os.O_CREAT else None
    with os_errors(path):
        handle = win32file.CreateFile(
            os.fspath(path), access, _SHARE_ALL, attributes, creation,
            win32file.FILE_FLAG_BACKUP_SEMANTICS,  # which lets it open a folder
            None,
        )  # fmt: skip
    descriptor = msvcrt.open_osfhandle(int(handle.Detach()), flags & os.O_APPEND | os.O_NOINHERIT)
    if flags & os.O_TRUNC:
        os.ftruncate(descriptor, 0)
    return descriptor


def make_private_folder(path: Path) -> None:
    """Create a folder whose contents only this user can access."""
    with os_errors(path):
        win32file.CreateDirectory(os.fspath(path), _owner_only(True))


def others_with_access(path: Path) -> list[str]:
    """Return the identifiers of other users and groups that own ``path`` or may access it."""
    with os_errors(path):
        found: Any = win32security.GetFileSecurity(
            os.fspath(path), _DACL | win32security.OWNER_SECURITY_INFORMATION
        )
    entries = found.GetSecurityDescriptorDacl()
    if entries is None:  # as on FAT, which has no access control
        return ["S-1-1-0"]
    sids = [
        entry[-1]
        for entry in map(entries.GetAce, range(entries.GetAceCount()))
        if entry[0][0] != win32security.ACCESS_DENIED_ACE_TYPE
    ]
    names = map(win32security.ConvertSidToStringSid, [*sids, found.GetSecurityDescriptorOwner()])
    return sorted(set(names) - {user_sid(), *_TRUSTED})


def try_lock(descriptor: int) -> None:
    """Lock an open file. Raises :class:`BlockingIOError` if another descriptor holds it."""
    position = os.lseek(descriptor, 0, os.SEEK_CUR)
    os.lseek(descriptor, _LOCK_OFFSET, os.SEEK_SET)
    try:
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
    except PermissionError:
        raise BlockingIOError(errno.EAGAIN, "the file is locked") from None
    finally:
        os.lseek(descriptor, position, os.SEEK_SET)


@contextmanager
def locked(folder: Path, wait: bool) -> Iterator[None]:
    """Hold a kernel object named after ``folder``, since Windows cannot lock a folder itself.

    Whoever creates the object holds the lock. It vanishes with its last handle.
    """
    status = folder.stat()
    name = f"Global\\p2pfleet-{status.st_dev:x}-{status.st_ino:x}"
    while True:
        with os_errors(folder):
            handle: Any = win32event.CreateMutex(_owner_only(False), False, name)
        if win32api.GetLastError() != winerror.ERROR_ALREADY_EXISTS:
            break
        handle.Close()
        if not wait:
            raise BlockingIOError(errno.EAGAIN, "the folder is locked")
        time.sleep(_RETRY_S * (1 + os.urandom(1)[0] / 256))
    try:
        yield
    finally:
        handle.Close()


def job_object(flags: int, memory_bytes: int = 0, **limits: int) -> Any:
    """Return the handle of a new job object, with these fields of its basic limits."""
    jobs: Any = win32job
    with os_errors():
        job, kind = jobs.CreateJobObject(None, ""), jobs.JobObjectExtendedLimitInformation
        wanted = jobs.QueryInformationJobObject(job, kind) | {"ProcessMemoryLimit": memory_bytes}
        wanted["BasicLimitInformation"] |= {"LimitFlags": flags, **limits}
        jobs.SetInformationJobObject(job, kind, wanted)
    _jobs[:] = [*filter(int, _jobs), job]  # a closed handle is 0
    return job


def join_job(job: Any, pid: int) -> None:
    """Put a process and its later children under the limits of a job object."""
    rights = win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE
    with os_errors():
        win32job.AssignProcessToJobObject(job, win32api.OpenProcess(rights, False, pid))


def job_members() -> set[int]:
    """Return the ids of the processes in the job objects that this process has made."""
    jobs: Any = win32job
    found: set[int] = set()
    for job in filter(int, _jobs):
        with suppress(pywintypes.error):
            found.update(jobs.QueryInformationJobObject(job, jobs.JobObjectBasicProcessIdList))
    return found


def stop_power_throttling(pid: int) -> None:
    """Give a process the quality of service "High". Its priority stays. Raises OSError."""
    state = (ctypes.c_ulong * 3)(*_UNTHROTTLED)
    with os_errors():
        process = win32api.OpenProcess(win32con.PROCESS_SET_INFORMATION, False, pid)
    if not _kernel32().SetProcessInformation(
        ctypes.c_void_p(int(process)), _POWER_THROTTLING, state, ctypes.sizeof(state)
    ):
        raise ctypes.WinError(ctypes.get_last_error())


@cache
def _kernel32() -> Any:
    return ctypes.WinDLL("kernel32", use_last_error=True)
