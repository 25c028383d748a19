"""Each documented way to install, with an empty cache and no compiler."""

from __future__ import annotations

import hashlib
import http.server
import io
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import httpx
import pytest

import p2pfleet
from tests.compat.conftest import old  # noqa: F401
from tests.packaging import old_python, wheels
from tests.packaging.conftest import CHECKOUT
from tests.support.installation import _copy_checkout
from tests.support.sandbox import REPORTING

pytestmark = pytest.mark.packaging


# Published as sources only, and pure Python: pip makes wheels of them without a compiler.
PURE_SOURCES = {"python-baseconv", "varint"}

# libp2p 0.8.1 asks for a fastecdsa that would have to be compiled; see [tool.uv] in pyproject.toml.
KNOWN_CONFLICT = (
    r"libp2p 0\.8\.1 has requirement fastecdsa==2\.3\.2.*, but you have fastecdsa 4\..*"
)


@dataclass(frozen=True)
class Installed:
    """A virtual environment with the release in it, and pip's output."""

    folder: Path
    environment: dict[str, str]
    said: str

    def run(self, command: str, *arguments: str) -> str:
        """Run a command of the environment, far from the checkout; returns what it printed."""
        return _run(
            [self.folder / "bin" / command, *arguments], self.environment, self.folder, 60
        ).stdout

    def python(self, source: str) -> str:
        return self.run("python", "-I", "-c", source)


def _run(
    command: list[str | Path], environment: dict[str, str], folder: Path, seconds: float
) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        command,
        env=environment,
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done


@pytest.fixture(scope="module")
def online(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    root = tmp_path_factory.mktemp("fresh")
    hidden = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV", "PIP_NO_CACHE_DIR", "MAKEFLAGS", "PREFIX")
    return {name: value for name, value in os.environ.items() if name not in hidden} | {
        "CC": "false",
        "CXX": "false",
        "PIP_CACHE_DIR": str(root / "pip"),
        "UV_CACHE_DIR": str(root / "uv"),
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }


@pytest.fixture(scope="module")
def environment(online: dict[str, str]) -> dict[str, str]:
    """The same, with the fetched packages in place of the index."""
    if not wheels.folder().is_dir():
        pytest.skip("the pinned packages are missing: run `make fetch`")
    links = dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), str(wheels.folder()))
    return online | links | {"PIP_NO_INDEX": "1", "UV_OFFLINE": "1"}


@pytest.fixture(scope="module")
def installed(
    wheel: Path, environment: dict[str, str], tmp_path_factory: pytest.TempPathFactory
) -> Installed:
    """Plain pip in two steps, as in the Containerfiles."""
    root = tmp_path_factory.mktemp("release")
    folder = root / "venv"
    _run([sys.executable, "-m", "venv", folder], environment, root, 60)
    pip: list[str | Path] = [folder / "bin" / "pip", "install", "--no-deps", "--no-compile"]
    requirements = CHECKOUT / "requirements" / "release.txt"
    first = _run([*pip, "--require-hashes", "-r", requirements], environment, root, 240)
    second = _run([*pip, wheel], environment, root, 60)
    return Installed(folder, environment, first.stdout + second.stdout)


@pytest.mark.long
def test_nothing_is_compiled(installed: Installed) -> None:
    built = set(
        re.findall(r"(?:Building wheel for|setup\.py install for) ([\w.-]+)", installed.said)
    )

    assert built <= PURE_SOURCES
    for name in built:
        folder = installed.python(
            "import importlib.metadata as m; "
            f"print(*[f for f in m.files({name!r}) if f.suffix in ('.so', '.pyd')])"
        )
        assert folder.strip() == "", f"{name} was compiled"


@pytest.mark.long
def test_only_the_known_conflict_is_left(installed: Installed) -> None:
    done = subprocess.run(
        [installed.folder / "bin" / "pip", "check"],
        env=installed.environment,
        cwd=installed.folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    *left_out, conflict = sorted(done.stdout.splitlines(), reverse=True)

    assert [line.split()[3] for line in left_out] == ["miniupnpc,", "coincurve,"]
    assert re.fullmatch(KNOWN_CONFLICT, conflict)


@pytest.mark.long
def test_libp2p_makes_a_host_with_the_other_fastecdsa(installed: Installed) -> None:
    printed = installed.python(
        "import p2pfleet.adapters.network, importlib.metadata as m\n"
        "from libp2p import new_host\n"
        "from libp2p.crypto.ed25519 import create_new_key_pair\n"
        "keys = create_new_key_pair(bytes(32))\n"
        "print(m.version('fastecdsa'), new_host(key_pair=keys).get_id())\n"
    )
    version, peer = printed.split()

    assert version.startswith("4.")
    assert peer.startswith("12D3KooW")


@pytest.mark.long
def test_the_data_is_found_inside_the_installed_package(installed: Installed) -> None:
    printed = installed.python(
        "import json, p2pfleet, onnxruntime\n"
        "from p2pfleet.resources import resource_path\n"
        "model = resource_path('testnet', 'jobs', 'digits', 'digits.onnx')\n"
        "session = onnxruntime.InferenceSession(model.read_bytes())\n"
        "print(json.dumps([str(model), str(resource_path('nodes')), p2pfleet.__file__,\n"
        "                  len(session.get_inputs())]))\n"
    )
    model, nodes, package, inputs = json.loads(printed)
    data = Path(package).parent / "_data"

    assert data.is_relative_to(installed.folder)
    assert Path(model) == data / "testnet" / "jobs" / "digits" / "digits.onnx"
    assert Path(nodes) == data / "nodes"
    assert inputs > 0


@pytest.mark.long
def test_the_command_answers(installed: Installed) -> None:
    assert p2pfleet.__version__ in installed.run("p2pfleet", "--version")
    assert "Usage: p2pfleet" in installed.run("p2pfleet", "--help")


def test_make_install_runs_the_demo_without_the_checkout_and_uninstalls(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """The path has one Python and nothing else."""
    python = Path(sys.executable).resolve()
    (tmp_path / "path").mkdir()
    (tmp_path / "path" / "python3").symlink_to(python)
    environment = environment | {"PATH": str(tmp_path / "path")}
    prefix = tmp_path / "my prefix"
    clone = _copy_checkout(tmp_path / "my clone")
    make = [shutil.which("make"), f"PREFIX={prefix}"]
    home = {"HOME": str(tmp_path), "SHELL": "/bin/bash"}
    said = _run([*make, "install"], environment | home, clone, 400).stdout
    assert "is not in your PATH" in said
    assert not (tmp_path / ".bashrc").exists()
    shutil.rmtree(clone)

    ours = prefix / "lib" / "p2pfleet" / "bin" / "python"
    said = _run([ours, "-m", "p2pfleet", "--help"], environment, tmp_path, 60).stdout
    assert said.startswith("Usage: p2pfleet ")
    # A sandbox that fails in its namespaces goes on without them, and the demo would not notice.
    sandbox, reference = (
        json.loads(_run([one, REPORTING, "{}"], environment, tmp_path, 180).stdout)
        for one in (ours, sys.executable)
    )
    for fact in ("grade", "numeric_class", "properties", "outcome"):
        assert sandbox[fact] == reference[fact]

    done = _run(
        [prefix / "bin" / "p2pfleet", "demo", "--json"],
        environment | {"TMPDIR": str(tmp_path)},
        tmp_path,
        240,
    )
    document = json.loads(done.stdout)

    assert document["units"] == document["certified"] == 36
    assert document["images"] == 1797
    assert document["accuracy"] > 0.99
    assert document["liars_outvoted"] > 0
    assert document["equal_to_onnxruntime"]
    assert document["verified"]
    assert document["seconds"] > 0
    assert len(document["nodes"]) == 5
    liar = max(document["nodes"], key=lambda node: node["contradicted"])
    assert liar["liar"]
    assert liar["credit"] == 0
    assert all(node["contradicted"] == 0 for node in document["nodes"] if node is not liar)
    assert not list(tmp_path.glob("p2pfleet-demo-*"))

    command = [prefix / "bin" / "p2pfleet", "ui", "--no-open", "--data-dir", tmp_path / "data"]
    with subprocess.Popen(command, env=environment, cwd=tmp_path, stdout=subprocess.PIPE) as ui:
        try:
            with httpx.Client(trust_env=False, timeout=60) as browser:
                page = browser.get(address := ui.stdout.readline().decode().strip())
                token = httpx.URL(address).params["token"]
                browser.headers["Authorization"] = f"Bearer {token}"
                for file in (CHECKOUT / "p2pfleet" / "ui" / "static").iterdir():
                    assert browser.get(page.url.join(file.name)).content == file.read_bytes()
        finally:
            ui.terminate()

    _run([*make, "uninstall"], environment, CHECKOUT, 400)
    assert sorted(path.name for path in prefix.rglob("*")) == ["bin", "lib"]


# Runs install.py as a Python that is too new would.
TOO_NEW = (
    "import sys, p2pfleet.installation.installer as install; "
    "this = install.Python.this()._replace(version='3.99'); "
    "install.Python.this = lambda: this; sys.exit(install.main())"
)


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[Path]:
    """Give uv's list of downloads, with one on loopback: a script that starts this Python."""
    files = {
        "python/bin/python3.14": f'#!/bin/sh\nexec "{sys.executable}" "$@"\n',
        "python/lib/python3.14/_sysconfigdata__linux_x.py": "# system configuration generated "
        "and used by the sysconfig module\nbuild_time_vars = {}\n",
    }
    files["python/bin/python3"] = files["python/bin/python3.14"]
    with tarfile.open(tmp_path / "python.tar.gz", "w:gz") as archive:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(text.encode()), 0o755
            archive.addfile(entry, io.BytesIO(text.encode()))
    handler = partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        download = {
            "name": "cpython", "major": 3, "minor": 14, "patch": 1, "prerelease": "",
            "os": "linux", "libc": "gnu", "arch": {"family": platform.machine(), "variant": None},
            "url": f"http://127.0.0.1:{server.server_port}/python.tar.gz", "variant": None,
            "sha256": hashlib.sha256((tmp_path / "python.tar.gz").read_bytes()).hexdigest(),
        }  # fmt: skip
        key = f"cpython-3.14.1-linux-{platform.machine()}-gnu"
        (tmp_path / "downloads.json").write_text(json.dumps({key: download}))
        yield tmp_path / "downloads.json"
        server.shutdown()


@pytest.mark.long
def test_a_python_that_does_not_fit_fetches_one_that_does(
    environment: dict[str, str], mirror: Path, tmp_path: Path
) -> None:
    home, archive = tmp_path / "home", tmp_path / "python.tar.gz"
    settings = environment | {"PATH": "", "HOME": str(home), "UV_OFFLINE": "0"}
    settings |= {"UV_PYTHON_DOWNLOADS_JSON_URL": str(mirror), "UV_PYTHON_DOWNLOADS": "manual"}
    installer = [sys.executable, "-c", TOO_NEW]
    command = [*installer, "--print-python"]
    whole = archive.read_bytes()

    archive.write_bytes(whole[:4] + b"time" + whole[8:])
    changed = subprocess.run(command, env=settings, cwd=CHECKOUT, capture_output=True, check=False)
    assert (changed.returncode, changed.stdout) == (1, b"")
    assert b"Hash mismatch" in changed.stderr
    assert b"Install Python 3.14" in changed.stderr.splitlines()[-1]

    archive.write_bytes(whole)
    assert _run(command, settings, CHECKOUT, 300).stdout == f"{sys.executable}\n"
    archive.unlink()  # it is fetched once
    assert _run(command, settings, CHECKOUT, 300).stdout == f"{sys.executable}\n"
    _run([*installer, "--uninstall"], settings, CHECKOUT, 400)
    assert sorted(path.name for path in home.rglob("*")) == [".local", "bin", "lib"]


@pytest.mark.long
@old_python.wanted
@pytest.mark.parametrize("upgraded", [True, False])
@pytest.mark.parametrize("old", ["0.2.0"], indirect=True)
def test_an_installation_by_an_earlier_release_is_upgraded_and_removed(
    upgraded: bool,
    old: Path,  # noqa: F811
    online: dict[str, str],
    tmp_path: Path,
) -> None:
    home = online | {"HOME": str(tmp_path), "SHELL": "/bin/bash"}
    version = ["bash", "-c", ". ~/.bashrc && p2pfleet --version"]
    _run(["make", f"PYTHON={old_python.PYTHON}", "install"], home, old, 600)
    before = _run([tmp_path / ".local/bin/p2pfleet", "--version"], home, tmp_path, 60).stdout
    assert p2pfleet.__version__ not in before

    if upgraded:
        _run([sys.executable, CHECKOUT / "install.py"], home, tmp_path, 600)
        assert p2pfleet.__version__ in _run(version, home, tmp_path, 60).stdout

    _run([sys.executable, CHECKOUT / "install.py", "--uninstall"], home, tmp_path, 400)
    assert sorted(path.name for path in (tmp_path / ".local").rglob("*")) == ["bin", "lib"]
    assert not upgraded or (tmp_path / ".bashrc").read_text() == ""


@pytest.mark.long
@pytest.mark.parametrize("source", ["environment", "online"])
def test_uv_with_the_override_runs_the_scikit_learn_example(
    wheel: Path, source: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """Online it resolves the newest versions, which can break without a commit of ours."""
    environment = request.getfixturevalue(source)
    script = CHECKOUT / "nodes" / "publisher" / "scikit_learn.py"
    assert len(script.read_text().splitlines()) < 20
    uv = Path(sys.executable).with_name("uv")
    overrides = CHECKOUT / "requirements" / "overrides.txt"
    _run([uv, "venv", "--python", sys.executable], environment, tmp_path, 60)
    install = [uv, "pip", "install", "--overrides", overrides, f"{wheel}[sklearn]"]
    _run(install, environment, tmp_path, 240)

    done = _run(
        [tmp_path / ".venv" / "bin" / "python", "-I", script],
        environment | {"TMPDIR": str(tmp_path)},
        tmp_path,
        240,
    )

    assert done.stdout == "1000 of 1000 certified answers are the estimator's\n"
    assert done.stderr == ""


@pytest.mark.long
def test_uv_installs_the_command_as_the_manual_says(
    environment: dict[str, str], tmp_path: Path
) -> None:
    manual = (CHECKOUT / "docs" / "install.md").read_text("utf-8")
    (arguments,) = re.findall(r"(?m)^    uv (tool install .+)$", manual)
    clone = _copy_checkout(tmp_path / "clone")
    places = {"UV_TOOL_DIR": str(tmp_path / "tools"), "UV_TOOL_BIN_DIR": str(tmp_path / "bin")}
    settings = environment | places | {"UV_PYTHON": sys.executable}
    _run([Path(sys.executable).with_name("uv"), *arguments.split()], settings, clone, 400)
    shutil.rmtree(clone)

    done = _run([tmp_path / "bin" / "p2pfleet", "--version"], environment, tmp_path, 60)

    assert p2pfleet.__version__ in done.stdout
    (fastecdsa,) = tmp_path.glob("tools/p2pfleet/lib/*/site-packages/fastecdsa-*.dist-info")
    assert fastecdsa.name.startswith("fastecdsa-4.")
