"""Download the PyPI packages and published models that only the examples need."""

from __future__ import annotations

import importlib
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from platformdirs import user_cache_path

from p2pfleet import P2pfleetError

HUB = "huggingface_hub==2.8.0"
TIMEOUT_S = 900


def fetch(package: str, *, needs: bool = False) -> Path:
    """Install ``package`` ("name==version") in the user's cache folder and return its folder.

    The folder is appended to ``sys.path``, so installed packages take precedence. With ``needs``,
    its dependencies are installed too. Raises :class:`P2pfleetError`.
    """
    folder = user_cache_path("p2pfleet") / package.replace("==", "-")
    done = folder / ".whole"
    if not done.exists():
        print(f"fetching {package}", file=sys.stderr)
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade"]
        command += [] if needs else ["--no-deps"]
        command += ["--only-binary", ":all:", "--target", str(folder), package]
        try:
            subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
            done.touch()
        except (OSError, subprocess.SubprocessError) as error:
            said = getattr(error, "stderr", None) or str(error)
            raise P2pfleetError(
                f"{package} cannot be fetched: {said.strip().rpartition(chr(10))[2][:300]}",
                "The script needs pip and access to a package index.",
            ) from error
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
        importlib.invalidate_caches()
    return folder


def require(package: str, *, needs: bool = False) -> None:
    """Fetch ``package`` ("name==version") unless some version of it is installed."""
    if find_spec(package.partition("==")[0]) is None:
        fetch(package, needs=needs)


def fetch_from_hub(model: str, name: str) -> Path:
    """Return a file of a model from the Hugging Face Hub or its local cache.

    Raises :class:`P2pfleetError`.
    """
    fetch(HUB, needs=True)
    from huggingface_hub import hf_hub_download

    try:
        return Path(hf_hub_download(model, name))
    except Exception as error:  # raised by several libraries
        raise P2pfleetError(
            f"{name} of {model} cannot be fetched: {str(error).partition(chr(10))[0][:300]}",
            "The first run needs access to the Hugging Face Hub.",
        ) from error
