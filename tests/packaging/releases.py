"""Make later releases from this checkout, and a user's machine that installs them."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

from p2pfleet import __version__
from p2pfleet.installation.build import PACKAGE
from p2pfleet.installation.layout import Installation
from p2pfleet.ui.public.archive import own_archive
from p2pfleet.upgrade import running
from tests.packaging import wheels
from tests.support.waiting import wait_until

# Borrows the dependencies and the bytecode of the tests' environment, which saves a minute.
QUICK = """
NEEDED_MB = 0
def _fill(folder, scratch, base, index):
    run("Creating the environment", base, "-m", "venv", "--without-pip", folder)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "borrowed.pth").write_text({purelib!r})
    shutil.copytree({package!r}, packages / "p2pfleet")
    for file in PACKAGE.rglob("*.py"):
        if (copy := packages / file.relative_to(PACKAGE.parent)).read_bytes() != file.read_bytes():
            copy.write_bytes(file.read_bytes())
    others = shutil.ignore_patterns("p2pfleet")
    shutil.copytree(PACKAGE.parent, packages / "p2pfleet/_data", ignore=others)
"""


def quickly(package: Path = PACKAGE) -> str:
    """Return the code that makes an installer copy ``package``, and install nothing else."""
    return QUICK.format(purelib=sysconfig.get_path("purelib"), package=str(package))


def release(folder: Path, version: str, quick: bool = True, **additions: str) -> Path:
    """Write a source tree. ``additions`` go to the end of modules, with ``__`` for a slash."""
    zipfile.ZipFile(io.BytesIO(own_archive().content)).extractall(folder)
    tree = folder / "p2pfleet"
    for file in (tree / "pyproject.toml", tree / "p2pfleet/__init__.py"):
        file.write_text(file.read_text().replace(f'"{__version__}"', f'"{version}"'))
    for module, code in (
        additions | ({"installation__environment": quickly()} if quick else {})
    ).items():
        with (tree / "p2pfleet" / f"{module.replace('__', '/')}.py").open("a") as file:
            file.write(f"\n{code}\n")
    return tree


class User:
    """A home folder with the default prefix and data folder, perhaps on a host of an Internet."""

    def __init__(self, home: Path, host=None) -> None:
        (home / "tmp").mkdir(parents=True)
        self.home, self.folder = home, home / ".local/share/p2pfleet"
        self.ours = Installation(home / ".local")
        self._enter = list if host is None else host.command
        self._started = []
        self.variables = {
            "HOME": str(home), "PATH": "/usr/bin:/bin", "TMPDIR": str(home / "tmp"),
            "LANG": "C.UTF-8", "SHELL": "/bin/bash", "PIP_NO_INDEX": "1", "UV_OFFLINE": "1",
            **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), str(wheels.folder())),
        }  # fmt: skip

    def popen(self, command, **options) -> subprocess.Popen:
        options = {"env": self.variables, "cwd": self.home, "stdin": subprocess.DEVNULL} | options
        self._started.append(subprocess.Popen(self._enter(list(map(str, command))), **options))
        return self._started[-1]

    def run(self, *command, code: int | None = 0) -> subprocess.CompletedProcess[str]:
        process = self.popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        output, errors = process.communicate(timeout=1500)
        print("$", *command[1:], f"\n{output[:2000]}{errors}")
        assert code in (None, process.returncode)
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def install(self, tree: Path, *options, code: int = 0, python=sys.executable):
        return self.run(Path(python).resolve(), tree / "install.py", *options, code=code)

    def fleet(self, *arguments, code: int | None = 0):
        return self.run(self.ours.command, *arguments, code=code)

    def json(self, *arguments, code: int = 0):
        return json.loads(self.fleet(*arguments, "--json", code=code).stdout)

    def version(self) -> str:
        return self.fleet("--version").stdout.split()[2]

    def start_node(self, *options: str) -> subprocess.Popen:
        with (self.home / "node.log").open("ab") as log:
            node = self.popen([self.ours.command, "run", *options], stdout=log, stderr=log)
        self.status()
        return node

    def status(self):
        return wait_until("the node answers", lambda: running.ask(self.folder, "status"), 180)

    def close(self) -> None:
        running.end(running.processes(self.ours))
        for process in self._started:
            process.kill()
            process.wait()
