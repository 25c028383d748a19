"""Download onnxruntime-web from the npm registry on first use, and keep its files compressed."""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import re
import tarfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet import __version__
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file
from p2pfleet.system.files import cache_folder
from p2pfleet.system.tls import client_context, distrust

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


def engine_folder() -> Path:
    """Return the default folder of the engine. It may be deleted."""
    return cache_folder() / "browser"


def cached_engine(folder: Path | None = None) -> dict[str, bytes] | None:
    """Return the engine's gzipped files by name; ``None`` if one is missing or damaged. Blocks."""
    place = (folder or engine_folder()) / VERSION
    try:
        files = {name: (place / f"{name}.gz").read_bytes() for name in FILES}
        intact = all(_sha256(gzip.decompress(files[name])) == FILES[name] for name in FILES)
    except (OSError, EOFError, zlib.error):
        return None
    return files if intact else None


def fetch_engine(folder: Path | None = None) -> dict[str, bytes]:
    """Return the engine's gzipped files by name, after downloading them if necessary. Blocks.

    Raises:
        P2pfleetError: The download failed, has another hash, or cannot be stored.
    """
    folder = folder or engine_folder()
    if files := cached_engine(folder):
        return files
    try:
        archive, source = (folder / ARCHIVE).read_bytes(), str(folder / ARCHIVE)
    except OSError:
        archive, source = _download(folder), "the npm registry"
    if _sha256(archive) != ARCHIVE_SHA256:
        raise P2pfleetError(
            f"{ARCHIVE} from {source} does not have the SHA-256 {ARCHIVE_SHA256}.", _advice(folder)
        )
    files = {}
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r|gz") as package:
        for member in package:
            name = member.name.removeprefix("package/dist/")
            if name in FILES and (file := package.extractfile(member)):
                files[name] = gzip.compress(file.read(), 6, mtime=0)
    with os_errors_explained(folder):
        make_folder(folder / VERSION)
        for name, data in files.items():
            replace_file(folder / VERSION / f"{name}.gz", data)
    return files


def registry() -> str:
    """Return the registry that npm would use, by its variable or the user's ``.npmrc``."""
    variables = {name.lower(): value for name, value in os.environ.items()}
    named = variables.get("npm_config_registry", "")
    with suppress(OSError, ValueError, RuntimeError):
        text = Path(variables.get("npm_config_userconfig") or "~/.npmrc").expanduser().read_text()
        named = named or ["", *re.findall(r"(?m)^\s*registry\s*=\s*[\"']?([^\s\"']+)", text)][-1]
    return os.path.expandvars(named).rstrip("/") or DEFAULT_REGISTRY


def _download(folder: Path) -> bytes:
    import httpx

    url, archive = f"{registry()}/onnxruntime-web/-/{ARCHIVE}", bytearray()
    advice, agent = _advice(folder), {"User-Agent": f"p2pfleet/{__version__}"}
    try:
        with httpx.stream(
            "GET", url, headers=agent, verify=client_context(), follow_redirects=True, timeout=30
        ) as response:
            if response.is_success:
                for chunk in response.iter_bytes():
                    archive += chunk
                    if len(archive) > ARCHIVE_BYTES:
                        break
                return bytes(archive)
            reason = f"status {response.status_code}"
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
        reason = str(error) or type(error).__name__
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
