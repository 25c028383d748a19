"""The converter's own Python environment: install it on first use, and run commands in it."""

import hashlib
import os
import shutil
import subprocess
import sys
import time
import venv
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfleet.core.errors import P2pfleetError, option, usage_error, uses_keywords
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.extras import require
from p2pfleet.system import CPU_BUILD
from p2pfleet.system.files import cache_folder
from p2pfleet.system.processes import VENV_PYTHON, library_path

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
PEFT_REQUIREMENTS = REQUIREMENTS.with_name("requirements-peft.txt")
"""These get a folder of their own, so that they do not make an installed converter obsolete."""
TORCH = ("torch==2.16.0", "torchvision==0.29.2")
TORCH_INDEX = "https://download.pytorch.org/whl/cpu"
DOWNLOAD_MB, DISK_MB = 400, 1700
WITH_CUDA_GB, WITH_CUDA_DISK_GB = 3, 7
"""On Linux, the usual index has only the build for CUDA, which needs NVIDIA's libraries."""
POLL_S = 0.2

_INHERITED = ("PATH", "LANG", "LC_ALL", "SYSTEMROOT")
_OFFLINE = {"HF_HUB_OFFLINE": "1", "ORT_DISABLE_TELEMETRY": "1", "USE_HUB_KERNELS": "NO"}


def script_variables(work: Path) -> dict[str, str]:
    """Return the environment of a script that works in the folder ``work``. It has no token."""
    inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    inherited |= library_path()
    return (
        inherited | _OFFLINE | dict.fromkeys(("HOME", "USERPROFILE", "TMPDIR", "TEMP"), str(work))
    )


def _pip_install(python: Path, pinned: bool = True) -> list[str]:
    pip = [sys.executable, "-m", "pip", "--python", str(python), "install", *["--no-deps"] * pinned]
    return [*pip, "--only-binary", ":all:", "--no-input", "--disable-pip-version-check"]


def _folder() -> Path:
    pins = REQUIREMENTS.read_bytes() + f"{TORCH[0]} {sys.implementation.cache_tag}".encode()
    return cache_folder() / f"converter-{hashlib.sha256(pins).hexdigest()[:12]}"


def _is_installed(folder: Path) -> bool:
    return (folder / "installed").exists() and (folder / VENV_PYTHON).exists()


def _not_installed(title: str, failure: str, disk_gb: float, log: Path) -> P2pfleetError:
    return P2pfleetError(
        f"{title} cannot be installed: {failure}.",
        f"Check the network connection and that {disk_gb} GB are free, then try again. The output "
        f"of pip is in {log}",
    )


@dataclass(frozen=True, slots=True)
class Converter:
    """How a conversion talks to the user.

    Attributes:
        agrees: Takes the question whether to install the converter, and returns the answer.
        status: Called often with the current step. It may raise to cancel the conversion.
        show_download: Show the progress of the model's download on a terminal.
        agreed: The user has agreed in advance, so an optional check may install the converter too.
        note: Tells the user a finding.
        record: Takes the name and the value of a field for the JSON document.
        announce: Gets the ``Footprint`` of a model before its download, and may raise to refuse it.
        warn: Tells the user a finding that puts the results in doubt.
    """

    agrees: Callable[[str], bool] = lambda question: False
    status: Callable[[str], None] = lambda step: None
    show_download: bool = False
    agreed: bool = False
    note: Callable[[str], None] = lambda text: None
    record: Callable[[str, object], None] = lambda name, value: None
    announce: Callable[[Any], None] = lambda model: None
    warn: Callable[[str], None] = lambda text: None

    def python(self, model: str) -> Path:
        """Return the environment's interpreter. Raises :class:`P2pfleetError`.

        If the environment is missing, ask whether to install it for ``model``, and do so.
        """
        if _is_installed(folder := _folder()):
            return folder / VENV_PYTHON
        require("pip", f"converting {model}")
        question = (
            f"{model} must be converted to ONNX. The converter (PyTorch and transformers) is not "
            f"installed yet: it downloads about {DOWNLOAD_MB} MB and takes {DISK_MB / 1000} GB in "
            f"{folder.parent}."
        )
        self._ask(question)
        self._create(folder, lambda: self._install(folder))
        return folder / VENV_PYTHON

    def _ask(self, question: str) -> None:
        if not self.agrees(question):
            flag = option("install_converter" if uses_keywords() else "yes", True)
            raise usage_error(question, f"To install it, add {flag}")

    def install_packages(
        self, folder: Path, title: str, arguments: Sequence[str], disk_gb: float
    ) -> None:
        """Make ``folder`` an environment with what pip's ``arguments`` name, and all they need."""
        require("pip", f"installing {title}")
        command = [*_pip_install(folder / VENV_PYTHON, pinned=False), *arguments]

        def install() -> None:
            if failure := self.run(
                command, f"installing {title}", log := folder.parent / "install.log"
            ):
                raise _not_installed(title, failure, disk_gb, log)

        self._create(folder, install)

    def _create(self, folder: Path, install: Callable[[], None]) -> None:
        with self.locked(folder):
            if not _is_installed(folder):
                try:
                    venv.main(["--clear", "--without-pip", str(folder)])
                    install()
                    (folder / "installed").touch()
                except BaseException:
                    shutil.rmtree(folder, ignore_errors=True)
                    raise

    def peft(self, python: Path) -> Path:
        """Return the folder with peft (2 MB to download) for ``python``, installing it once."""
        pins = hashlib.sha256(PEFT_REQUIREMENTS.read_bytes()).hexdigest()
        folder, log = python.parents[1] / f"peft-{pins[:12]}", cache_folder() / "install.log"
        with self.locked(folder):
            if not (folder / "installed").exists():
                require("pip", "merging an adapter")
                shutil.rmtree(folder, ignore_errors=True)
                command = [*_pip_install(python), "--target", str(folder), "--require-hashes"]
                command += ["--requirement", str(PEFT_REQUIREMENTS)]
                if failure := self.run(command, "adding peft to the converter", log):
                    raise P2pfleetError(
                        f"peft, which merges adapters, cannot be installed: {failure}.",
                        f"Check the connection and try again. The output of pip is in {log}",
                    )
                (folder / "installed").touch()
        return folder

    def _install(self, folder: Path) -> None:
        log, step = folder.parent / "install.log", "installing the converter: "
        pip, small = _pip_install(folder / VENV_PYTHON), [one + CPU_BUILD for one in TORCH]
        pinned = [*pip, "--require-hashes", "--requirement", str(REQUIREMENTS)]
        if failure := self.run(pinned, f"{step}transformers and the exporters", log):
            raise _not_installed("the converter", failure, DISK_MB / 1000, log)
        # A mirror that pip is configured for comes first.
        for index in ([], ["--index-url", TORCH_INDEX]):
            if not (failure := self.run([*pip, *index, *small], f"{step}PyTorch", log)):
                return
        if not CPU_BUILD:
            raise _not_installed("the converter", failure, DISK_MB / 1000, log)
        self._ask(
            f"PyTorch's small build cannot be installed from {TORCH_INDEX}. The usual build "
            f"downloads {WITH_CUDA_GB} GB and takes {WITH_CUDA_DISK_GB} GB in {folder.parent}."
        )
        usual = [*_pip_install(folder / VENV_PYTHON, pinned=False), TORCH[0]]
        if failure := self.run(usual, f"{step}PyTorch ({WITH_CUDA_GB} GB)", log):
            raise _not_installed("the converter", failure, WITH_CUDA_DISK_GB, log)

    def run(
        self,
        command: Sequence[str],
        step: str,
        log: Path,
        variables: Mapping[str, str] | None = None,
        limit_s: float = float("inf"),
    ) -> str:
        """Run ``command`` with its output in ``log``. Return why it failed, or an empty string."""
        waited_s = 0.0  # no clock, which would go on after Ctrl-Z
        with (
            log.open("wb") as file,
            subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=variables
            ) as child,
        ):
            try:
                while child.poll() is None:
                    if waited_s > limit_s:
                        return f"it does not finish in {limit_s / 60:.0f} minutes"
                    self.status(step)
                    time.sleep(POLL_S)
                    waited_s += POLL_S
            finally:
                child.kill()
        if child.returncode < 0:
            return f"signal {-child.returncode} ended it, perhaps for lack of memory"
        if not child.returncode:
            return ""
        lines = [f"exit code {child.returncode}", *log.read_text("utf-8", "replace").splitlines()]
        errors = [line for line in lines if line.startswith("ERROR: ")]  # pip's
        return (errors or list(filter(None, lines)))[-1].removeprefix("ERROR: ").rstrip(".")

    @contextmanager
    def locked(self, folder: Path) -> Iterator[None]:
        """Keep other processes from making ``folder`` during the block."""
        require("filelock", "converting a model")
        from filelock import FileLock, Timeout

        with os_errors_explained(folder):
            folder.parent.mkdir(parents=True, exist_ok=True)
            lock = FileLock(f"{folder}.lock")
            while not lock.is_locked:
                try:
                    lock.acquire(timeout=POLL_S)
                except Timeout:
                    self.status("waiting for another conversion")
            try:
                yield
            finally:
                lock.release()
