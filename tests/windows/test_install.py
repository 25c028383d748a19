"""``install.py`` on Windows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.packaging.test_release import _copy_checkout
from tests.windows import wine

pytestmark = [pytest.mark.packaging, pytest.mark.usefixtures("windows")]

REGISTRY = r"""
import json, sys, winreg
from pathlib import Path
import install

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
print(json.dumps([*seen, path(), install.Python.this().problem()]))
path("")
""")

    assert seen == [True, False, [f"C:\\Zoë Ł\\bin;{OWN}", 2], [OWN, 2], ""]


def test_a_module_that_does_not_load_gets_the_remedy_for_its_cause() -> None:
    blocked, missing, other = evaluate("""
import ctypes
text = "Eine Anwendungssteuerungsrichtlinie hat diese Datei blockiert"
ctypes.FormatError = {4551: text + "."}.get  # Wine has no text for it
failed = "ImportError: DLL load failed while importing _sodium: "
other = install.dll_advice(failed + "Access is denied.")
ctypes.WinDLL = lambda name, load=ctypes.WinDLL: load("no-" + name)
print(json.dumps([install.dll_advice(failed + one) for one in (text, "Not found.")] + [other]))
""")

    assert "Smart App Control" in blocked
    assert "Visual C++" not in blocked
    assert "Visual C++" in missing
    assert other == ""


def set_smart_app_control(state: int) -> None:
    """Wine blocks nothing; it only keeps the setting."""
    key = r"HKLM\SYSTEM\CurrentControlSet\Control\CI\Policy"
    value = ("/v", "VerifiedAndReputablePolicyState", "/t", "REG_DWORD", "/d", state)
    assert wine.run("add", key, *value, "/f", program="reg").returncode == 0


@pytest.mark.long
def test_from_the_install_command_to_the_demo_and_back(home: Path) -> None:
    """This downloads from the package index."""
    clone = _copy_checkout(home / "my clone")
    prefix = home / "Programs" / "p2pfleet"
    script = ("-c", "import os, runpy, sys; os.environ['LOCALAPPDATA'] = sys.argv.pop(1); "
              "runpy.run_path('install.py', run_name='__main__')", wine.path(home))  # fmt: skip
    evaluate("print(json.dumps(path('')))")

    def succeed(*arguments: str, **options: object) -> str:
        done = wine.run(*arguments, encoding="cp1252", **options)
        print(done.stdout)
        assert done.returncode == 0, done.stderr
        return done.stdout

    succeed(*script, cwd=clone)
    wine.patch_trio(prefix / "lib" / "p2pfleet" / "Lib" / "site-packages")
    clone = clone.rename(home / "elsewhere")

    # Wine gives each program that it starts the Path of the registry, as a new terminal has it.
    demo = json.loads(succeed("/c", "p2pfleet demo --json", program="cmd", cwd=home))
    assert demo["units"] == demo["certified"] == 36
    assert demo["liars_outvoted"] > 0
    assert demo["equal_to_onnxruntime"]
    assert demo["verified"]

    command, data = prefix / "bin" / "p2pfleet.exe", ("--data-dir", wine.path(home / "data"))
    with wine.start("ui", "--no-open", *data, program=command) as running:
        try:
            assert running.stdout.readline().startswith(b"http://")
            assert "Stop its nodes" in wine.run(*script, "--uninstall", cwd=clone).stderr
        finally:
            running.kill()

    succeed(*script, cwd=clone)  # an upgrade
    succeed("--version", program=command)
    set_smart_app_control(1)
    try:
        succeed(*script, cwd=clone)
    finally:
        set_smart_app_control(0)
    assert [file.name for file in command.parent.iterdir()] == ["p2pfleet.cmd"]
    assert "Usage: p2pfleet join" in succeed("/c", "p2pfleet join --help", program="cmd", cwd=home)
    succeed(*script, "--uninstall", cwd=clone)
    assert not prefix.exists()
    assert evaluate("print(json.dumps(path()))") == ["", 2]
