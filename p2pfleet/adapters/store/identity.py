"""The identity file: the node's Ed25519 seed, readable only by its owner.

It has three lines: a label with the format version, the 32-byte seed in base64, and the peer id,
which also detects a mistyped or truncated seed.

A data folder gets a key unasked only once. After that a missing file is a loss, and only its user
knows whether to restore the key or to give up what it owned.
"""

import base64
import errno
import logging
import os
import secrets
import stat
import time
from collections.abc import Callable
from pathlib import Path

from nacl.bindings import crypto_sign_seed_keypair
from nacl.signing import SigningKey

from p2pfleet.core.errors import ExitCode, P2pfleetError, option, suggest, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.model.puzzle import fits
from p2pfleet.durable_file import (
    make_folder,
    os_errors_explained,
    replace_file,
    sync_folder,
    write_new_file,
)
from p2pfleet.system.files import exposure, opened, restrict_command

_log = logging.getLogger(__name__)

SEED_BYTES = 32
_LABEL = "# p2pfleet identity 1: the secret key of this node; back it up, give it to nobody"
_LABEL_START = "# p2pfleet identity "
_MOVED = "moved"
_MOVED_LABEL = f"{_LABEL_START}{_MOVED}: its secret key was taken to another machine"
_VERSION = "1"
_MAX_FILE_BYTES = 4096
_DRAWS_A_STEP = 1000
IDENTITY_FILE = "identity.key"
MADE_FILE = "identity.made"
"""An empty file which says that its folder has had a key. A node's store says so too."""

Progress = Callable[[int, float], None]


class Moved(P2pfleetError):
    """The identity of a folder is on another machine now; ``peer`` is its peer id, as text."""

    def __init__(self, path: Path, peer: str) -> None:
        super().__init__(
            f"the identity of {path.parent} ({peer}) was moved to another machine.",
            suggest(
                "Bring it back (there: p2pfleet identity export --move FILE; here: {}), or choose "
                f"another {option('data_dir')}.",
                "identity import FILE",
            ),
            ExitCode.USAGE,  # a service is not to try again and again
        )
        self.peer = peer


def is_lost(path: Path) -> bool:
    """Whether ``path`` is a data folder's key, and has gone missing."""
    folder = path.parent
    # The archive of a lost key's records needs some key to be read, and publishes nothing.
    if path.name != IDENTITY_FILE or folder.name.startswith("identity-lost-"):
        return False
    # In this order, since another process that makes the first key writes the others after it.
    had_key = any((folder / one).exists() for one in (MADE_FILE, "node.sqlite"))
    return had_key and not os.path.lexists(path)


def refuse_lost_identity(path: Path) -> None:
    """Raise :class:`P2pfleetError` if the key :func:`is_lost`."""
    if is_lost(path):
        raise _unusable(f"the identity file {path} is missing, and no new key was made.")


def mark_identity(path: Path) -> None:
    """Note that the folder has had a key, if ``path`` is its identity. Raises OSError."""
    if path.name == IDENTITY_FILE:
        path.with_name(MADE_FILE).touch(0o600)


def peer_of(seed: bytes) -> PeerId:
    """The peer (its Ed25519 public key) whose secret seed, 32 bytes, this is."""
    return PeerId(bytes(SigningKey(seed).verify_key))


def load_or_create_identity(
    path: Path, terms: NetworkTerms | None = None, progress: Progress | None = None
) -> bytes:
    """The 32-byte seed in the identity file ``path``; a folder's first one is drawn.

    With ``terms`` its key fits that network, which may take seconds to find. Until it is found
    nothing is written, and an exception out of ``progress`` (seeds drawn so far, seconds since the
    first) ends the search. When several processes create the file at once, all get the same seed.
    Raises :class:`P2pfleetError` when others may read the file, it is damaged or lost, it cannot be
    used, or the key in it does not fit.
    """
    with os_errors_explained(path):
        make_folder(path.parent)
        refuse_lost_identity(path)
        # A dangling link counts as a file: its target may be a disk that is not mounted today.
        if not os.path.lexists(path):
            _create(path, _fitting_seed(terms, progress))
            mark_identity(path)
        seed = _load(path)
    if terms is not None and not fits(terms, peer_of(seed)):
        raise usage_error(
            f"the identity in {path} does not fit the network: its key was not made for it.",
            f"Each network needs its own identities: choose a new {option('data_dir')}, and a "
            "suitable key is generated there.",
        )
    return seed


def load_identity(path: Path) -> bytes:
    """The 32-byte seed in the identity file ``path``. Raises :class:`P2pfleetError` as
    :func:`load_or_create_identity` does, :class:`Moved`, and when there is no file."""
    with os_errors_explained(path):
        refuse_lost_identity(path)
        if not os.path.lexists(path):
            raise usage_error(
                f"there is no identity in {path.parent}.",
                suggest(
                    f"Create one ({{}}), import one ({{}}), "
                    f"or choose another {option('data_dir')}.",
                    "init",
                    "identity import FILE",
                ),
            )
        return _load(path)


def put_identity(path: Path, seed: bytes) -> None:
    """Make ``seed`` the identity in ``path``, whatever was there before; durable."""
    with os_errors_explained(path):
        replace_file(path, _text(seed))
        mark_identity(path)


def give_up_identity(path: Path) -> None:
    """Replace the secret key in ``path`` by the word that it was moved: no node starts with it."""
    peer = peer_text(peer_of(load_identity(path)))
    with os_errors_explained(path):
        replace_file(path, f"{_MOVED_LABEL}\n-\n{peer}\n".encode("ascii"))


def _fitting_seed(terms: NetworkTerms | None = None, progress: Progress | None = None) -> bytes:
    """A new 32-byte seed, with ``terms`` one whose key fits that network.

    That takes ``2**puzzle_bits`` draws on average, on one core. ``progress`` is told every few
    hundredths of a second how far it is.
    """
    begin, drawn = time.monotonic(), 0
    while True:
        seed = secrets.token_bytes(SEED_BYTES)
        if terms is None or fits(terms, PeerId(crypto_sign_seed_keypair(seed)[0])):
            return seed
        drawn += 1
        if progress is not None and drawn % _DRAWS_A_STEP == 0:
            progress(drawn, time.monotonic() - begin)


def _create(path: Path, seed: bytes) -> None:
    fresh = path.with_name(f".{path.name}.{os.getpid()}.{secrets.token_hex(4)}.new")
    write_new_file(fresh, _text(seed))
    try:
        # A link, unlike a rename, never replaces what another process put there first.
        path.hardlink_to(fresh)
    except FileExistsError:
        _log.debug("another process made the identity first")
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise
        raise P2pfleetError(
            f"{path.parent} is on a file system without hard links, so the identity cannot be "
            "created safely there.",
            f"Choose another {option('data_dir')}, on a disk formatted for this system (ext4, "
            "APFS, NTFS).",
        ) from error
    finally:
        fresh.unlink(missing_ok=True)
    # Whoever made it: it is durable before this process uses it.
    sync_folder(path.parent)


def _text(seed: bytes) -> bytes:
    lines = _LABEL, base64.b64encode(seed).decode("ascii"), peer_text(peer_of(seed))
    return "".join(f"{line}\n" for line in lines).encode("ascii")


def _load(path: Path) -> bytes:
    with opened(path, os.O_RDONLY) as descriptor:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise _damaged(path, "it is not a regular file")
        if why := exposure(path):
            raise P2pfleetError(
                f"others may read or change the identity file {path} ({why}).",
                f"Run: {restrict_command(path)} If it may have been read already, move it away to "
                f"be told how to replace it. If that command has no effect, as on a shared folder, "
                f"choose another {option('data_dir')}.",
            )
        data = os.read(descriptor, _MAX_FILE_BYTES + 1)
    return _parse(path, data)


def _parse(path: Path, data: bytes) -> bytes:
    if len(data) > _MAX_FILE_BYTES:
        raise _damaged(path, f"it is longer than {_MAX_FILE_BYTES} bytes")
    try:
        lines = data.decode("ascii").splitlines()
    except UnicodeDecodeError as error:
        raise _damaged(path, "it is not text") from error
    if len(lines) != 3 or not lines[0].startswith(_LABEL_START):
        raise _damaged(path, "it does not have the expected three lines")
    version = lines[0].removeprefix(_LABEL_START).partition(":")[0]
    if version == _MOVED:
        raise Moved(path, lines[2])
    if version != _VERSION:
        raise P2pfleetError(
            f"the identity file {path} has version {version[:20]!r}; this p2pfleet reads version"
            f" {_VERSION}.",
            f"Please upgrade p2pfleet, or choose another {option('data_dir')}.",
            ExitCode.DAMAGED,
        )
    try:
        seed = base64.b64decode(lines[1], validate=True)
    except ValueError as error:
        raise _damaged(path, "its second line is not base64") from error
    if len(seed) != SEED_BYTES:
        raise _damaged(path, f"its key has {len(seed)} bytes instead of {SEED_BYTES}")
    if peer_text(peer_of(seed)) != lines[2]:
        raise _damaged(path, "its key does not match its peer id")
    return seed


def _damaged(path: Path, reason: str) -> P2pfleetError:
    return _unusable(f"the identity file {path} is damaged: {reason}.")


def _unusable(message: str) -> P2pfleetError:
    return P2pfleetError(
        message,
        suggest(
            "Restore it from a backup, or from an export with '{}'. Without either, a project's "
            "owner runs '{}'. Anybody else gets a new identity with '{}', without the old one's "
            "credit and jobs.",
            "identity import FILE",
            "project recover",
            "identity renew",
        ),
        ExitCode.DAMAGED,
    )
