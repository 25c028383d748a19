"""A lease on a data folder, which excludes other machines even where file locks do not.

The folder ``lease`` has one empty file, the token. Its name is ``free`` or identifies the holder.
Taking, renewing and releasing all rename it, which a file server does atomically: of several that
rename one name, one succeeds. A holder whose token keeps its name for ``EXPIRY_S`` counts as dead.
No clocks of different machines are compared.
"""

import logging
import os
import secrets
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import ExitCode
from p2pfleet.system.clocks import elapsed_ns
from p2pfleet.system.files import make_private_folder

LEASE: Final = "lease"
FREE: Final = "free"
RENEW_S = 3.0
EXPIRY_S = 90.0
"""Longer than the minute for which NFS caches a folder's listing."""

_log = logging.getLogger(__name__)
_held: dict[Path, Lease] = {}


def token_of(folder: Path) -> str:
    """Return the name of the token in ``folder``; empty if none is to be seen."""
    with suppress(FileNotFoundError):
        names = os.listdir(folder / LEASE)
        return next((one for one in names if one == FREE or one.startswith("held_")), "")
    return ""


def scope_of(token: str) -> str:
    """Return the lock scope in which the token's holder also has the file lock, if any."""
    return token.removeprefix("held_").rpartition("_")[0]


def confirm_lease(path: Path) -> None:
    """End this process if it has lost the lease of the folder that ``path`` is in."""
    for folder, lease in list(_held.items()):
        if path.is_relative_to(folder):
            lease.confirm()


class Lease:
    """This process's lease on ``folder``, which a thread renews."""

    def __init__(self, folder: Path, scope: str) -> None:
        self._folder, self._scope = folder, scope
        self._token, self._renewed_ns = "", 0
        self._renaming, self._released = threading.Lock(), threading.Event()

    def take(self, token: str) -> bool:
        """Take the lease if its token still has this name. Raises :class:`OSError`."""
        if not token:
            self._create()
        self._token = token or FREE
        if not self._rename():
            return False
        _held[self._folder] = self
        threading.Thread(target=self._keep, name="lease", daemon=True).start()
        return True

    def release(self) -> None:
        """Free the lease. If that fails, it expires."""
        with self._renaming, suppress(OSError):
            self._released.set()
            del _held[self._folder]
            self._rename(FREE)

    def confirm(self) -> None:
        """Renew the lease now if that is overdue, as after a suspension."""
        if self._overdue():
            self._renew()

    def _overdue(self) -> bool:
        return elapsed_ns() - self._renewed_ns > EXPIRY_S / 2 * 1e9

    def _create(self) -> None:
        fresh = self._folder / f"{LEASE}.{secrets.token_hex(8)}"
        make_private_folder(fresh)
        try:
            (fresh / FREE).touch()
            with suppress(OSError):  # a folder that has a token is not replaced
                fresh.rename(self._folder / LEASE)
        finally:
            shutil.rmtree(fresh, ignore_errors=True)

    def _rename(self, name: str = "") -> bool:
        name, began_ns = name or f"held_{self._scope}_{secrets.token_hex(8)}", elapsed_ns()
        target = self._folder / LEASE / name
        try:
            target.with_name(self._token).rename(target)
        except FileNotFoundError:
            if not target.exists():  # NFS repeats a request whose reply was lost
                return False
        self._token, self._renewed_ns = name, began_ns
        return True

    def _keep(self) -> None:
        while not self._released.wait(RENEW_S):
            self._renew()

    def _renew(self) -> None:
        with self._renaming:
            try:
                if self._released.is_set() or self._rename():
                    return
                why = "another node took it over while this one did not respond, or it was deleted"
            except OSError as error:
                if not self._overdue():
                    return
                why = f"its lease cannot be renewed ({error.strerror})"
            _log.error("This node stops using %s: %s. Start it again.", self._folder, why)
            # An orderly stop would write to the databases, and sign with the identity.
            os._exit(ExitCode.FAILED)
