"""Build a version's environment beside the one in use, and delete those that nothing uses."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path

from p2pfleet.installation.build import PACKAGE, RECORDED, build_id
from p2pfleet.installation.files import locked, remove, write
from p2pfleet.installation.layout import (
    WINDOWS,
    Installation,
    program,
)
from p2pfleet.installation.pythons import GLIBC_MINOR, VERSION, Python
from p2pfleet.installation.stubs.current import STAY
from p2pfleet.installation.tools import (
    HASHED,
    Failure,
    download_tools,
    run,
    run_pip,
    say,
    succeeds,
    tool_pins,
)

# libp2p needs these two, which are published as sources only. Both are pure Python.
ONLY_WHEELS = ("--only-binary", ":all:", "--no-binary", "varint", "--no-binary", "python-baseconv")
# Loads the compiled modules that a node needs, and the command that can replace this version.
LIBRARIES = (
    "import p2pfleet.cli.node.run, p2pfleet.cli.installation.upgrade, "
    "p2pfleet.adapters.network.assembly, onnxruntime"
)
NEEDED_MB = 1150
_PACKAGES = "import sysconfig; print(sysconfig.get_path('purelib'))"
_VERSION = "import sys; print(*sys.version_info[:2], sep='.')"
_STUBS = PACKAGE / "installation" / "stubs"


def outer_packages(ours: Installation) -> Path | None:
    """Return the outer environment's ``site-packages``; ``None`` if its Python has changed."""
    with suppress(Failure, OSError):
        found = Path(_ask_outer(ours, _PACKAGES))
        if found.is_dir() and ours.environment.resolve() in found.resolve().parents:
            return found
    return None


def _ask_outer(ours: Installation, program: str) -> str:
    return run("", ours.python, "-I", "-Xutf8", "-X", STAY, "-c", program).strip()


def _outer_fits(ours: Installation) -> bool:
    """Return whether the outer environment has the Python that this release needs."""
    return _ask_outer(ours, _VERSION) == VERSION


def renew_outer(ours: Installation) -> None:
    """After an upgrade to another Python, stop depending on the old one.

    Until then the old version must start too. Windows cannot replace a program that is running, so
    there the old Python goes on starting the new one (``stubs/current.py``).
    """
    if not (WINDOWS or _outer_fits(ours)):
        _add_stubs(ours, _make_outer(ours))


def build_version(ours: Installation, source: str, index: tuple[str, ...]) -> str:
    """Install this clone as a new version, without switching to it, and return its name.

    Args:
        ours: The installation, which the caller has locked.
        source: Where ``p2pfleet upgrade`` will look for the next version.
        index: The options of pip and uv that replace the package index.
    """
    numbers = [int(one.name) for one in ours.versions.glob("*") if one.name.isdecimal()]
    name = str(max(numbers, default=0) + 1)
    delete_unused(ours)
    if (free_mb := shutil.disk_usage(ours.environment).free // 10**6) < NEEDED_MB:
        raise Failure(
            f"The disk of {ours.environment} has {free_mb} MB free, and installing needs "
            f"{NEEDED_MB} MB. Free some space and run this again."
        )
    folder, scratch = ours.folder(name), ours.versions / f"{name}.tmp"
    folder.mkdir(parents=True)
    outer = outer_packages(ours)
    _fill(folder, scratch, ours.python if outer and _outer_fits(ours) else _base_python(), index)
    package = ours.package(name)
    assert package is not None
    (package / RECORDED).write_text(build_id(), "ascii")
    (folder / "source.txt").write_bytes(os.fsencode(source))
    (folder / "in-use").touch()
    _check_libraries(program(folder, "python"))
    packages = outer or _make_outer(ours)
    if WINDOWS and not program(ours.environment, "p2pfleet").exists():
        remove(packages / "0-p2pfleet.pth")  # uv would name the current version's Python
        run("", *_uv(scratch, ours.python), "--reinstall", _command_wheel(scratch))
    _add_stubs(ours, packages)
    remove(scratch)
    return name


def delete_unused(ours: Installation) -> None:
    """Delete all versions but the current one and those that a process still runs."""
    for folder in sorted(ours.versions.glob("*")):
        if folder.name != ours.current():
            _delete_if_unused(folder)


def delete_replaced(ours: Installation) -> None:
    """Delete the unused versions before this one, if its upgrade can no longer go back.

    This needs no lock. A version runs only after its upgrade has written the journal, and no
    upgrade goes back further than to the version that it began with.
    """
    with suppress(OSError, ValueError):
        running = PACKAGE.relative_to(ours.versions.resolve()).parts[0]
        if ours.journal.exists() or ours.current() != running:
            return
        for folder in ours.versions.iterdir():
            if folder.name.isdecimal() and int(folder.name) < int(running):
                _delete_if_unused(folder)


def _delete_if_unused(folder: Path) -> None:
    with suppress(OSError):
        if WINDOWS:  # which cannot delete an open file
            (folder / "in-use").unlink(missing_ok=True)
        elif (folder / "in-use").exists():
            with locked(folder / "in-use", wait_s=0):
                pass
        remove(folder)


def _base_python() -> Path:
    """On Linux, name the version itself: the link ``python3`` changes with the distribution."""
    return Path(os.path.realpath(sys.executable) if sys.platform == "linux" else sys.executable)


def _fill(folder: Path, scratch: Path, base: Path, index: tuple[str, ...]) -> None:
    python = program(folder, "python")
    download_tools(scratch, source=index, python=base)
    build = ("-m", "hatchling", "build", "--target", "wheel", "--directory", scratch)
    run("Building p2pfleet", program(scratch, "python"), *build)
    # Not by uv: venv copies Python's own python.exe and pythonw.exe, which are signed.
    run("Creating the environment", base, "-m", "venv", "--without-pip", folder)
    # Relative names, because uv splits these arguments at spaces.
    pins = ("--build-constraints", "requirements/build.txt", "-r", "requirements/release.txt")
    if not index:
        # uv builds the two source packages with setuptools.
        wanted = ("-r", "requirements/release.txt", "-r", tool_pins(scratch, "setuptools"))
        _download(
            "Downloading the dependencies", scratch, packages := scratch / "packages", *wanted
        )
        index = ("--no-index", "--find-links", packages.as_uri())
    run("Unpacking the dependencies", *_uv(scratch, python), *index, *HASHED, *ONLY_WHEELS, *pins)
    remove(scratch / "packages")
    run("Installing p2pfleet", *_uv(scratch, python), "--no-deps", *scratch.glob("*.whl"))
    # Sandboxes write no bytecode, and a service may run as a user who cannot. On Windows the
    # owner runs the node, and writing thousands of files ahead of time is slow.
    sources = folder / ("Lib/site-packages/p2pfleet" if WINDOWS else "lib")
    say("  Compiling its modules")
    succeeds(python, "-m", "compileall", "-qq", "-j", "0", sources)


def _download(step: str, scratch: Path, packages: Path, *wanted: str | Path) -> None:
    options = ("--no-build-isolation", *HASHED, *ONLY_WHEELS, "--dest", packages)
    run_pip(step, scratch, "download", *options, *wanted)


def _uv(scratch: Path, python: Path) -> tuple[str | Path, ...]:
    """Leave no cache behind, and share no file with a cache that the user has named."""
    named = os.environ.get("UV_CACHE_DIR")
    cache = ("--link-mode", "copy") if named else ("--cache-dir", scratch / "c")
    return (program(scratch, "uv"), "pip", "install", *cache, "--python", python)


def _make_outer(ours: Installation) -> Path:
    for name in ("Scripts", "Lib" if WINDOWS else "lib", "pyvenv.cfg"):
        remove(ours.environment / name)
    for link in ours.environment.glob("bin/python*"):
        remove(link)
    run("", _base_python(), "-m", "venv", "--without-pip", ours.environment)
    if (packages := outer_packages(ours)) is None:
        raise Failure(f"{ours.python} does not start. Install with another Python.")
    return packages


def _add_stubs(ours: Installation, packages: Path) -> None:
    """Make the outer environment load the current version."""
    for name in ("start.py", "repair.py"):
        write(ours.environment / name, (_STUBS / name).read_bytes())
    write(packages / "_p2pfleet_current.py", (_STUBS / "current.py").read_bytes())
    write(packages / "0-p2pfleet.pth", b"import _p2pfleet_current; _p2pfleet_current.load()\n")


def _command_wheel(folder: Path) -> Path:
    """Write a wheel with only the entry point, from which uv makes ``p2pfleet.exe``."""
    files = {
        "METADATA": "Metadata-Version: 2.1\nName: p2pfleet-command\nVersion: 1\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\np2pfleet = p2pfleet.cli.main:main\n",
        "RECORD": "",
    }
    path = folder / "p2pfleet_command-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(f"p2pfleet_command-1.dist-info/{name}", text)
    return path


def delete_unnamed_version(ours: Installation) -> None:
    """Delete what a release up to 0.5.0 installed into the outer environment."""
    if (package := ours.package("")) is None:
        return
    kept = (package.name, "_p2pfleet_current.py", "0-p2pfleet.pth")
    for entry in sorted(package.parent.iterdir(), key=lambda one: one.suffix != ".pth"):
        if entry.name not in kept:
            remove(entry)
    remove(package)


def _check_libraries(python: Path) -> None:
    try:
        run("Loading its libraries", python, "-I", "-Xutf8", "-c", LIBRARIES)
    except Failure as error:
        if advice := dll_advice(str(error)):
            raise Failure(f"{error}\n{advice}") from error
        raise


def dll_advice(output: str) -> str:
    """Return the remedy for a module that Windows did not load, or "" if the cause is unknown."""
    if sys.platform == "win32":
        import ctypes

        # Python reports only the text of the error, in the language of the system.
        if ctypes.FormatError(4551).rstrip(". \r\n") in output:
            return (
                "Smart App Control, or your organisation's policy, blocked this unsigned module. "
                "Smart App Control has no exceptions: use WSL 2 or a project's page in a browser, "
                "or turn it off in Windows Security, under 'App & browser control'."
            )
        try:
            for library in ("msvcp140", "msvcp140_1") if "DLL" in output else ():
                ctypes.WinDLL(library)
        except OSError:
            return (
                "The Visual C++ Redistributable is missing. Install it: "
                "https://aka.ms/vs/17/release/vc_redist.x64.exe"
            )
    return ""


def _packages_in(folder: str) -> Path:
    python = Python.this()
    name = f"python{python.version}-{python.system}-{python.machine}"
    return Path(os.path.abspath(os.path.expanduser(folder)), name)


def download(folder: str) -> None:
    """Save every pinned package, for machines of this kind that have no internet."""
    python, packages = Python.this(), _packages_in(folder)
    # Left to itself, pip takes wheels that may need this machine's newer glibc.
    tags = [*(f"_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1)), "2014"] if python.glibc else []
    platforms = [f"--platform=manylinux{tag}_{python.machine}" for tag in tags]
    with tempfile.TemporaryDirectory(prefix="p2pfleet-install-") as scratch:
        download_tools(Path(scratch), only="setuptools")  # which reads the two source packages
        for name, what in (("build", "the build tools"), ("release", "the dependencies")):
            _download(
                f"Downloading {what}",
                Path(scratch),
                packages,
                *platforms,
                "-r",
                f"requirements/{name}.txt",
            )
    print(f"Saved the packages in {packages}")
    print(f"Copy {folder} and this clone. With Python {python.version}: install.py --offline DIR")


def offline_index(folder: str) -> tuple[str, ...]:
    """Return the options of pip and uv for packages that :func:`download` saved."""
    packages = _packages_in(folder)
    if not packages.is_dir():
        others = ", ".join(sorted(one.name for one in packages.parent.glob("python3.*-*")))
        raise Failure(
            f"{packages.parent} has no packages for {packages.name}"
            f"{', only for ' + others if others else ''}. "
            "Run 'install.py --download DIR' with such a Python on a machine with internet."
        )
    return ("--no-index", "--find-links", packages.as_uri())
