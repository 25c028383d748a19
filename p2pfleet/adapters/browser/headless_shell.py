"""Download Google's chrome-headless-shell, and keep it at Chrome's stable version.

It has no updater of its own. Google publishes no hashes for it, so the download relies on HTTPS.
"""

import logging
import re
import shutil
import time
import zipfile
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file
from p2pfleet.ports.traffic import UNLIMITED, OverBudget, TrafficLimit
from p2pfleet.system.browsers import INSTALL_ADVICE
from p2pfleet.system.files import cache_folder, locked, sync_file
from p2pfleet.system.internet.tls import distrust
from p2pfleet.system.internet.web import DownloadFailed, download

log = logging.getLogger(__name__)

NAME: Final = "chrome-headless-shell"
STABLE_URL = "https://googlechromelabs.github.io/chrome-for-testing/LATEST_RELEASE_STABLE"
DOWNLOADS_URL = "https://storage.googleapis.com/chrome-for-testing-public"
ASK_S: Final = 3600
UNCHECKED_DAYS: Final = 14
"""How long a copy is used while no update can be had. Chrome gets security fixes about weekly."""
MOST_BYTES: Final = 2**30
_VERSION: Final = re.compile(r"\d{1,6}(\.\d{1,6}){3}", re.ASCII)
_STABLE, _ASKED = "stable", "asked"


def fetch_shell(platform: str, traffic: TrafficLimit = UNLIMITED) -> Path:
    """Return the program's path, after downloading or updating it if necessary. Blocks.

    Args:
        platform: Google's name for the system, such as ``mac-arm64``.
        traffic: The budget that the download counts against.

    Raises:
        P2pfleetError: There is no copy that was current within ``UNCHECKED_DAYS``.
    """
    folder, inside = cache_folder() / NAME, Path(f"{NAME}-{platform}", NAME)
    with os_errors_explained(folder):
        make_folder(folder)
        with locked(folder):  # the nodes of one user share it
            had = ""
            with suppress(FileNotFoundError):
                had = (folder / _STABLE).read_text("ascii", "replace")
            present = bool(_VERSION.fullmatch(had)) and (folder / had / inside).is_file()
            usable = present and _within(folder / _STABLE, UNCHECKED_DAYS * 86_400)
            if usable and _within(folder / _ASKED, ASK_S):
                return folder / had / inside
            (folder / _ASKED).touch()
            try:
                with os_errors_explained(folder):
                    version = _stable_version()
                    if not (folder / version / inside).is_file():
                        _install(folder, version, platform, traffic)
                    replace_file(folder / _STABLE, version.encode())
            except P2pfleetError as error:
                if usable:
                    log.warning("%s %s is used without an update: %s", NAME, had, error.message)
                    return folder / had / inside
                if not present:
                    raise
                raise P2pfleetError(
                    f"The browser has had no update for {UNCHECKED_DAYS} days, so it gets no "
                    f"strangers' models. {error.message}",
                    error.suggestion,
                ) from None
            finally:
                shutil.rmtree(folder / "new", ignore_errors=True)
            for old in folder.iterdir():  # the previous version may still be running
                if version != had and old.is_dir() and old.name not in (version, had):
                    shutil.rmtree(old, ignore_errors=True)
            return folder / version / inside


def _within(file: Path, seconds: float) -> bool:
    return file.exists() and abs(time.time() - file.stat().st_mtime) < seconds


def _stable_version() -> str:
    text = bytearray()
    _get(STABLE_URL, text.extend, 64, UNLIMITED)
    version = text.decode("ascii", "replace").strip()
    if not _VERSION.fullmatch(version):
        raise _failure(STABLE_URL, "the answer is not a version")
    return version


def _install(folder: Path, version: str, platform: str, traffic: TrafficLimit) -> None:
    """Unpack into another folder first, so that a version's folder is always complete."""
    top, new = f"{NAME}-{platform}", folder / "new"
    url = f"{DOWNLOADS_URL}/{version}/{platform}/{top}.zip"
    log.info("downloading %s", url)
    shutil.rmtree(new, ignore_errors=True)
    new.mkdir()
    with (new / "archive").open("w+b") as file:
        _get(url, file.write, MOST_BYTES, traffic)
        try:
            with zipfile.ZipFile(file) as archive:
                members = [one for one in archive.infolist() if not one.is_dir()]
                if sum(one.file_size for one in members) > MOST_BYTES:
                    raise _failure(url, f"it unpacks to over {MOST_BYTES >> 20:,} MiB")
                for member in members:
                    path = Path(archive.extract(member, new))
                    path.chmod(0o755)
                    with path.open("r+b") as unpacked:
                        sync_file(unpacked.fileno())
        except zipfile.BadZipFile, zlib.error, EOFError, RuntimeError:
            raise _failure(url, "the archive is damaged") from None
    if not (new / top / NAME).is_file():
        raise _failure(url, f"the archive lacks {top}/{NAME}")
    (folder / version).mkdir(exist_ok=True)
    shutil.rmtree(folder / version / top, ignore_errors=True)
    (new / top).rename(folder / version / top)


def _get(url: str, write: Callable[[bytes], object], most: int, traffic: TrafficLimit) -> None:
    try:
        for chunk in download(url, 15, traffic.check):
            traffic.count(len(chunk))
            if (most := most - len(chunk)) < 0:
                raise _failure(url, "the answer is too long")
            write(chunk)
    except OverBudget as error:
        raise _failure(url, error.message.rstrip("."), "Raise the limit, or wait.") from None
    except DownloadFailed as error:
        if refused := distrust(error, "Google"):
            raise _failure(url, *refused) from None
        raise _failure(url, str(error)) from None


def _failure(url: str, reason: str, advice: str = "Check the connection.") -> P2pfleetError:
    return P2pfleetError(
        f"The browser for strangers' jobs cannot be downloaded from {url}: {reason}.",
        f"{advice} {INSTALL_ADVICE}",
    )
