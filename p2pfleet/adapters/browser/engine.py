"""Download onnxruntime-web from the npm registry on first use, and keep its files compressed."""

import gzip
import hashlib
import io
import logging
import os
import re
import tarfile
import threading
import time
import zlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import make_folder, replace_file
from p2pfleet.system.files import cache_folder
from p2pfleet.system.internet.tls import distrust
from p2pfleet.system.internet.web import DownloadFailed, download

log = logging.getLogger(__name__)

VERSION: Final = "1.31.1"
ARCHIVE: Final = f"onnxruntime-web-{VERSION}.tgz"
ARCHIVE_BYTES: Final = 34_586_352
ARCHIVE_SHA256: Final = "bdccdb9fbb9ab537247c0c734e9b1d2b1b338b4f2a09faa58f0dc1cfa27c312c"
FILES: Final = {
    "ort.wasm.bundle.min.mjs": "51bd7168175767324ab0acfcfc4ca94a096a3826e3ebac9ccc4f195eb865f8dd",
    "ort.webgpu.bundle.min.mjs": "c90275ffcd0e74e8929f527840ce9339399bfd45f11a74887e4b81a893907b70",
    "ort-wasm-simd-threaded.wasm": (
        "4b884c203b0fa48d057be3332c65513ff85aa3c5bddd6946acc0fab7ecda001d"
    ),
    "ort-wasm-simd-threaded.asyncify.wasm": (
        "ca319e9539cd0f1e291cf56074760121eaf39650f5dbf84b6e52c07f4b2944ec"
    ),
}
CPU_MB, GPU_MB = 4, 8
"""What a tab downloads for each of the two engines, rounded up."""
DEFAULT_REGISTRY: Final = "https://registry.npmjs.org"
RETRY_S: Final = 86_400.0
"""The wait after failed downloads have added up to a whole archive."""


@dataclass
class _Attempts:
    """What keeps this process from downloading one folder's engine over and over."""

    unstored: dict[str, bytes] | None = None
    wasted_bytes: int = 0
    failure: str = ""
    retry_at: float = 0.0


_attempts: dict[Path, _Attempts] = {}
_lock = threading.Lock()


def engine_folder() -> Path:
    """Return the default folder of the engine. It may be deleted.

    A system service may have no cache that it can write to. Its unit names the data folder.
    """
    usual, data = cache_folder() / "browser", os.environ.get("P2PFLEET_DATA_DIR")
    nearest = next((one for one in (usual, *usual.parents) if os.access(one, os.F_OK)), usual)
    has_it = any(os.access(usual / name, os.R_OK) for name in (VERSION, ARCHIVE))
    return usual if not data or has_it or os.access(nearest, os.W_OK) else Path(data, "engine")


def cached_engine(folder: Path | None = None) -> dict[str, bytes] | None:
    """Return the engine's gzipped files by name; ``None`` if one is missing or damaged. Blocks."""
    place = (folder or engine_folder()) / VERSION
    try:
        files = {name: (place / f"{name}.gz").read_bytes() for name in FILES}
        intact = all(_sha256(gzip.decompress(files[name])) == FILES[name] for name in FILES)
    except OSError, EOFError, zlib.error:
        return None
    return files if intact else None


def fetch_engine(folder: Path | None = None) -> dict[str, bytes]:
    """Return the engine's gzipped files by name, after downloading them if necessary. Blocks.

    Files that cannot be stored stay in memory.

    Raises:
        P2pfleetError: The download failed, or has another hash.
    """
    folder = folder or engine_folder()
    with _lock:
        attempts = _attempts.setdefault(folder, _Attempts())
        if files := attempts.unstored or cached_engine(folder):
            return files
        try:
            archive = _verified((folder / ARCHIVE).read_bytes(), str(folder / ARCHIVE), folder)
        except OSError:
            archive = _limited_download(folder, attempts)
        files = _unpacked(archive)
        try:
            make_folder(folder / VERSION)
            for name, data in files.items():
                replace_file(folder / VERSION / f"{name}.gz", data)
        except OSError as error:
            log.warning("the engine for browser tabs is kept only until the next start: %s", error)
            attempts.unstored = files
        return files


def _limited_download(folder: Path, attempts: _Attempts) -> bytes:
    received = bytearray()
    if time.monotonic() >= attempts.retry_at:
        try:
            return _verified(_download(folder, received), "the npm registry", folder)
        except P2pfleetError as error:
            attempts.wasted_bytes += len(received)
            if attempts.wasted_bytes < ARCHIVE_BYTES:
                raise
            attempts.wasted_bytes, attempts.failure = 0, error.message
            attempts.retry_at = time.monotonic() + RETRY_S
    raise P2pfleetError(
        f"{attempts.failure} It is downloaded again after a day or a restart.", _advice(folder)
    )


def _verified(archive: bytes, source: str, folder: Path) -> bytes:
    if _sha256(archive) != ARCHIVE_SHA256:
        raise P2pfleetError(
            f"{ARCHIVE} from {source} does not have the SHA-256 {ARCHIVE_SHA256}.", _advice(folder)
        )
    return archive


def _unpacked(archive: bytes) -> dict[str, bytes]:
    files = {}
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r|gz") as package:
        for member in package:
            name = member.name.removeprefix("package/dist/")
            if name in FILES and (file := package.extractfile(member)):
                files[name] = gzip.compress(file.read(), 6, mtime=0)
    return files


def registry() -> str:
    """Return the registry that npm would use, by its variable or the user's ``.npmrc``."""
    variables = {name.lower(): value for name, value in os.environ.items()}
    named = variables.get("npm_config_registry", "")
    with suppress(OSError, ValueError, RuntimeError):
        text = Path(variables.get("npm_config_userconfig") or "~/.npmrc").expanduser().read_text()
        named = named or ["", *re.findall(r"(?m)^\s*registry\s*=\s*[\"']?([^\s\"']+)", text)][-1]
    return os.path.expandvars(named).rstrip("/") or DEFAULT_REGISTRY


def _download(folder: Path, received: bytearray | None = None) -> bytes:
    """Return the archive. After a failure, ``received`` holds what has arrived."""
    url = f"{registry()}/onnxruntime-web/-/{ARCHIVE}"
    archive = bytearray() if received is None else received
    advice = _advice(folder)
    try:
        for chunk in download(url, 30):
            archive += chunk
            if len(archive) > ARCHIVE_BYTES:
                break
        return bytes(archive)
    except DownloadFailed as error:
        reason = str(error)
        if refused := distrust(error, "the registry's operator"):
            reason, advice = refused.reason, f"{refused.advice} {advice}"
    shown = re.sub(r"//[^/]*@", "//", url)  # without a password
    raise P2pfleetError(
        f"The engine for browser tabs cannot be downloaded from {shown}: {reason}.", advice
    )


def _advice(folder: Path) -> str:
    return f"Name another npm registry in NPM_CONFIG_REGISTRY, or copy {ARCHIVE} into {folder}."


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
