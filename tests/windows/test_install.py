"""``install.py`` on Windows."""

from __future__ import annotations

import json
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.installation.stubs import current
from p2pfleet.node.data_dir import set_up
from p2pfleet.testnet.netns import Internet
from p2pfleet.upgrade import running
from tests.e2e.hosts import wants_hosts
from tests.packaging.releases import release
from tests.support.installation import DESTROYS, windows_wheels
from tests.support.waiting import wait_until
from tests.windows import wine

pytestmark = [pytest.mark.packaging, pytest.mark.usefixtures("windows")]

REGISTRY = r"""
import json, sys, winreg
from pathlib import Path
from p2pfleet.installation import search_path as install
from p2pfleet.installation.environment import dll_advice
from p2pfleet.installation.pythons import Python

def path(*value):
    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, "Environment") as key:
        if value:
            winreg.SetValueEx(key, "Path", 0, winreg.REG_EXPAND_SZ, *value)
        return winreg.QueryValueEx(key, "Path")
"""
OWN = "%USERPROFILE%\\tools;;" + "D:\\long;" * 300


def evaluate(source: str) -> object:
    done = wine.run("-c", REGISTRY + source)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_the_other_entries_of_path_stay_as_they_are() -> None:
    seen = evaluate(f"""
folder = Path("C:/Zo\\xeb \\u0141/bin")
path({OWN!r})
seen = [install.add_to_path(folder, install.REGISTRY) for _ in range(2)] + [path()]
install.remove_from_path(folder, install.REGISTRY)
print(json.dumps([*seen, path(), Python.this().problem()]))
path("")
""")

    assert seen == [True, False, [f"C:\\Zoë Ł\\bin;{OWN}", 2], [OWN, 2], ""]


def test_a_module_that_does_not_load_gets_the_remedy_for_its_cause() -> None:
    blocked, missing, other = evaluate("""
import ctypes
text = "Eine Anwendungssteuerungsrichtlinie hat diese Datei blockiert"
ctypes.FormatError = {4551: text + "."}.get  # Wine has no text for it
failed = "ImportError: DLL load failed while importing _sodium: "
other = dll_advice(failed + "Access is denied.")
ctypes.WinDLL = lambda name, load=ctypes.WinDLL: load("no-" + name)
print(json.dumps([dll_advice(failed + one) for one in (text, "Not found.")] + [other]))
""")

    assert "Smart App Control" in blocked
    assert "Visual C++" not in blocked
    assert "Visual C++" in missing
    assert other == ""


@pytest.mark.long
def test_the_outer_python_starts_a_version_that_has_another(tmp_path: Path) -> None:
    python, outer = wine.stock_python(tmp_path / "Python") / "python.exe", tmp_path / "outer"
    version, packages = outer / "versions" / "2", outer / "Lib" / "site-packages"
    for folder in (outer, version):
        made = wine.run("-m", "venv", "--without-pip", wine.path(folder), program=python)
        assert made.returncode == 0, made.stderr
    settings = version / "pyvenv.cfg"
    settings.write_text(settings.read_text().replace("version = 3.", "version = 4."))
    (version / "in-use").touch()
    (outer / "current").write_text("2")
    shutil.copy(current.__file__, packages)
    (packages / "0.pth").write_text("import current; current.load()")
    source = "import sys; print(ascii([sys.prefix, sys.argv[1]])); sys.exit(75)"

    for options, prefix in ([], version), (["-X", current.STAY], outer):
        done = wine.run(*options, "-c", source, 'a "b" ë', program=outer / "Scripts/python.exe")
        said = ascii([wine.path(prefix), 'a "b" ë'])
        assert (done.returncode, done.stdout.strip()) == (75, said), done.stderr


def set_smart_app_control(state: int) -> None:
    """Wine blocks nothing; it only keeps the setting."""
    key = r"HKLM\SYSTEM\CurrentControlSet\Control\CI\Policy"
    value = ("/v", "VerifiedAndReputablePolicyState", "/t", "REG_DWORD", "/d", state)
    assert wine.run("add", key, *value, "/f", program="reg").returncode == 0


@pytest.mark.long
@pytest.mark.timeout(3600)
@wants_hosts
def test_from_the_install_command_through_upgrades_and_back(home: Path) -> None:
    python, prefix = wine.stock_python(home.with_name("Python")), home / "Programs" / "p2pfleet"
    clone, command = release(home / "my clone", "1.0.0", quick=False), prefix / "bin/p2pfleet.exe"
    with (python / "Lib" / "sitecustomize.py").open("a") as file:  # Wine resets this variable
        file.write(f"import os; os.environ['LOCALAPPDATA'] = {wine.path(home)!a}")
    variables = {
        "WINEPATH": f"{wine.path(python)};{wine.path(python / 'Library' / 'bin')}",
        "WIN_PD_OVERRIDE_LOCAL_APPDATA": wine.path(home), "PIP_NO_INDEX": "1", "UV_OFFLINE": "1",
        **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), wine.path(windows_wheels())),
    }  # fmt: skip
    options = {"env": variables, "cwd": home}

    def run(*arguments: str, program: object = command, code: int = 0) -> str:
        done = wine.run(*arguments, program=program, encoding="cp1252", **options)
        print(arguments, done.stdout[:1500], done.stderr)
        assert done.returncode == code
        return done.stdout

    def status(folder: Path) -> tuple[str, str]:
        found = wait_until("the node answers", lambda: running.ask(folder, "status"), 300)
        return found["version"], found["peer"]

    with Internet() as internet, internet.host("pc").inside(), ExitStack() as stack:
        stack.callback(wine.remove_prefix)
        variables["WINEDLLOVERRIDES"] = wine.environment()["WINEDLLOVERRIDES"] + wine.NO_DESKTOP
        evaluate("print(json.dumps(path('')))")
        run(wine.path(clone / "install.py"), program="py")
        shutil.rmtree(clone)

        # Wine gives each program that it starts the Path of the registry, as a new terminal has it.
        demo = json.loads(run("/c", "p2pfleet demo --json", program="cmd"))
        assert demo["units"] == demo["certified"] == 36
        assert demo["liars_outvoted"] > 0
        assert demo["equal_to_onnxruntime"]
        assert demo["verified"]

        folders = (home / "in a terminal", home / "p2pfleet")
        for folder in folders:
            set_up(folder, "publisher", NetworkFile(NetworkParameters("own")), {"offline": True})
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, **options}
        started = [wine.start("run", "--data-dir", wine.path(folders[0]), program=command, **quiet)]
        before = status(folders[0])
        release(clone.parent, "1.1.0", quick=False, **DESTROYS)
        assert "ended while it was starting" in run("upgrade", "--yes", "--json", code=1)
        assert status(folders[0]) == before

        # Wine stores a task, but does not start it.
        run("service", "install")
        task = ("-P", "-m", "p2pfleet.cli.node.supervisor", wine.path(home / "p2pfleet-service"))
        started += [wine.start(*task, program=prefix / "lib/p2pfleet/Scripts/pythonw.exe", **quiet)]
        peers = [status(one)[1] for one in folders]
        release(clone.parent, "1.2.0", quick=False)
        assert json.loads(run("upgrade", "--yes", "--json"))["upgraded"]
        assert [status(one) for one in folders] == [("1.2.0", one) for one in peers]

        run("uninstall", "--yes")
        wait_until("the program is gone", lambda: not prefix.exists(), 120)
        wait_until("its processes are gone", lambda: None not in [one.poll() for one in started])
        assert [running.ask(one, "ping") for one in folders] == [{}, {}]
        assert (folders[1] / "identity.key").exists()
        assert not (home / "p2pfleet-service").exists()
        assert evaluate("print(json.dumps(path()))") == ["", 2]

        set_smart_app_control(1)
        run(wine.path(clone / "install.py"), program="py")
        assert [file.name for file in command.parent.iterdir()] == ["p2pfleet.cmd"]
        with wine.start("/c", "p2pfleet ui --no-open", program="cmd", **options) as dashboard:
            assert dashboard.stdout.readline().startswith(b"http://")
            run(wine.path(clone / "install.py"), "--uninstall", program="py")
        assert not prefix.exists()
