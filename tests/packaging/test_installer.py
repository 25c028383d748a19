"""``install.py`` without downloads. ``test_release.py`` and ``tests/windows`` run all of it."""

from __future__ import annotations

import ast
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfleet.installation import environment, pythons, search_path, tools
from p2pfleet.installation import installer as flow
from p2pfleet.installation.command import LINK_TARGET
from p2pfleet.installation.layout import Installation
from p2pfleet.installation.pythons import Python
from p2pfleet.installation.tools import Failure

CHECKOUT = Path(__file__).parents[2]
MAC = Python("3.14", "darwin", "arm64", macos="14.0")
PC = Python("3.14", "win32", "win-amd64")
JAMMY = Python("3.10", "linux", "x86_64", venv=False, family="ubuntu debian")


def installer(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, CHECKOUT / "install.py", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    "python",
    [MAC, MAC._replace(macos="26.1"), PC, Python("3.14", "linux", "aarch64", glibc="2.28")],
)
def test_supported_systems_are_accepted(python: Python) -> None:
    assert python.problem() == ""


@pytest.mark.parametrize(
    ("python", "named"),
    [
        (MAC._replace(machine="x86_64"), "Intel Macs"),
        (MAC._replace(macos="13.6.1"), "macOS 13.6.1"),
        (MAC._replace(version="3.9"), "Python 3.9"),
        (PC._replace(version="3.15"), "py install 3.14"),
        (Python("3.13", "linux", "x86_64"), "Install Python 3.14"),
        (Python("3.9", "linux", "x86_64", family="rocky rhel fedora"), "dnf install python3.14"),
        (JAMMY, "apt install python3.10-venv"),
        (JAMMY._replace(version="3.12"), "apt install python3.12-venv"),
        (JAMMY._replace(family="nixos"), "lacks the module ensurepip"),
        (Python("3.12", "linux", "x86_64", musl=True, venv=False), "musl"),
        (Python("3.12", "linux", "riscv64"), "not for riscv64"),
        (PC._replace(machine="win-arm64"), "Windows on ARM"),
        (PC._replace(machine="win32", bits=32), "32-bit"),
        (PC._replace(store=True), "Microsoft Store"),
        (PC._replace(standard=False), "free-threaded"),
        (Python("3.11", "linux", "aarch64", bits=32), "32-bit"),
        (Python("3.11", "linux", "x86_64", glibc="2.17"), "need 2.28"),
    ],
)
def test_other_systems_are_told_why_not(python: Python, named: str) -> None:
    assert named in python.problem()


@pytest.mark.parametrize(
    ("python", "blocks_unsigned", "fetches"),
    [
        (MAC._replace(version="3.9"), False, True),
        (PC._replace(version="3.15"), False, True),
        (PC._replace(standard=False), False, True),
        (JAMMY, False, False),
        (JAMMY._replace(venv=True), False, True),
        (PC._replace(version="3.15"), True, False),
        (PC._replace(version="3.15", store=True), False, False),
        (MAC._replace(version="3.9", machine="x86_64"), False, False),
    ],
)
def test_a_python_is_fetched_only_where_that_helps(
    python: Python, blocks_unsigned: bool, fetches: bool, tmp_path: Path, monkeypatch
) -> None:
    def fetch(_) -> None:
        raise Failure("no network")

    ours = Installation(tmp_path)
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(pythons, "fetch_python", fetch)
    monkeypatch.setattr(Python, "this", lambda: python)
    monkeypatch.setattr(pythons, "smart_app_control", lambda: blocks_unsigned)

    with pytest.raises(Failure) as raised:
        pythons.other_python(ours, python.problem())

    assert ("no network" in str(raised.value)) == fetches
    assert str(raised.value).endswith(python.problem())


def test_the_installer_wants_the_python_of_the_project() -> None:
    assert (CHECKOUT / ".python-version").read_text() == f"{pythons.VERSION}\n"


def test_the_distribution_is_read_from_the_system() -> None:
    described = platform.freedesktop_os_release()
    assert (
        Python.this().family.split() == f"{described['ID']} {described.get('ID_LIKE', '')}".split()
    )
    assert not Python.this().musl


def test_a_python_that_cannot_read_the_installer_is_told_what_to_install() -> None:
    old = "import sys; sys.version_info = (3, 6); exec(open('install.py').read())"
    done = subprocess.run(
        [sys.executable, "-c", old], cwd=CHECKOUT, capture_output=True, check=False
    )
    assert (done.returncode, done.stderr[:22]) == (1, b"This Python is too old")


def test_a_python_is_fetched_with_the_proxy_and_the_certificates_of_pip(tmp_path, monkeypatch):
    (settings := tmp_path / "pip.conf").write_text(
        "[global]\nproxy = me:it's@127.0.0.1:3128\ncert = /other.pem\n[install]\ncert = /Zoë.pem\n"
    )
    monkeypatch.setattr(os, "environ", {"PIP_CONFIG_FILE": str(settings)})
    monkeypatch.setattr(pythons, "download_tools", lambda *_, **__: None)
    monkeypatch.setattr(tools, "program", lambda *_: sys.executable)
    given = []
    monkeypatch.setattr(pythons, "run", lambda *_, more=None: given.append(more))

    pythons.fetch_python(Installation(tmp_path))

    assert given[0]["https_proxy"] == "http://me:it's@127.0.0.1:3128"
    assert given[0]["SSL_CERT_FILE"] == "/Zoë.pem"


PIN = f"#sha256={'a' * 64}"


@pytest.mark.parametrize(
    ("address", "recorded"),
    [
        ("https://me:p@ss@example.org/@a/b.git?token=x", "https://example.org/@a/b.git"),
        ("HTTPS://token@example.org/b#secret", "HTTPS://example.org/b"),
        (f"http://example.org/b.zip?key=x{PIN}", f"http://example.org/b.zip{PIN}"),
        ("ssh://git:secret@example.org:22/b", "ssh://git@example.org:22/b"),
        ("git@example.org:a/b.git", "git@example.org:a/b.git"),
    ],
)
def test_the_origin_has_no_credentials(
    address: str, recorded: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flow, "CLONE", tmp_path)
    assert flow.origin_of_copy("") == ""
    assert flow.origin_of_copy(address) == recorded
    for command in (["init", "-q"], ["remote", "add", "origin", address]):
        subprocess.run(["git", *command], cwd=tmp_path, check=True)
    assert flow.origin_of_copy("") == recorded


def test_join_gets_the_link_the_terminal_and_time_to_end_after_ctrl_c(tmp_path: Path) -> None:
    python = Installation(tmp_path).python
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\ntrap "sleep 1; exit 7" INT\necho "$@"\nread line\n')
    python.chmod(0o755)
    source = f"import {flow.__name__} as i; i.install = lambda *_: 0; exit(i.main())"
    command = [sys.executable, "-c", source, "--prefix", tmp_path, "--join", "http://a/?b&c"]
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)

    with subprocess.Popen(command, cwd=CHECKOUT, text=True, process_group=0, **pipes) as running:
        assert running.stdout.readline().endswith(" join -- http://a/?b&c\n")
        os.killpg(running.pid, signal.SIGINT)
        assert running.wait(60) == 7


@pytest.mark.parametrize("has_profile", [True, False], ids=["current", "0.6.0 was kept"])
def test_a_cars_line_reaches_only_a_join_that_applies_it(
    tmp_path, monkeypatch, has_profile
) -> None:
    ours = Installation(tmp_path)
    ours.python.parent.mkdir(parents=True)
    refusal = "" if has_profile else '[ "$4" = profile ] && exit 2'
    ours.python.write_text(f'#!/bin/sh\n{refusal}\nshift 3; echo "$*" >> {tmp_path}/calls\n')
    ours.python.chmod(0o755)
    (tmp_path / "calls").touch()
    monkeypatch.setattr(flow, "install", lambda *_: None)
    line = ["--prefix", str(tmp_path), "--join", "http://a", "--profile", "vehicle"]
    monkeypatch.setattr(sys, "argv", ["install.py", *line])

    assert flow.main() == (0 if has_profile else 1)

    joined = "join --profile=vehicle -- http://a" in (tmp_path / "calls").read_text()
    assert (joined, "join" in (tmp_path / "calls").read_text()) == (has_profile, has_profile)


def test_the_installer_opens_no_connection_itself() -> None:
    """python.org's Python for macOS has no root certificates; pip and uv bring or find theirs."""
    source = "import sys, p2pfleet.installation.installer; "
    source += "print(*{'ssl', 'socket'} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-S", "-c", source], cwd=CHECKOUT) == b"\n"


def test_the_python_that_comes_with_macos_can_read_the_script() -> None:
    for pattern in ("install.py", "p2pfleet/_*.py", "p2pfleet/installation/**/*.py"):
        for file in CHECKOUT.glob(pattern):
            ast.parse(file.read_text(), feature_version=(3, 8))


def test_the_makefile_builds_the_same_packages_from_source() -> None:
    (line,) = re.findall(r"(?m)^ONLY_WHEELS := (.*)", (CHECKOUT / "Makefile").read_text())
    assert tuple(line.split()) == environment.ONLY_WHEELS


@pytest.mark.parametrize("action", [(), ("--uninstall",)])
@pytest.mark.parametrize("name", ["bin/p2pfleet", "lib/p2pfleet/notes.txt"])
def test_files_of_others_in_the_prefix_are_left_alone(
    tmp_path: Path, action: tuple[str, ...], name: str
) -> None:
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text("mine")

    done = installer("--prefix", tmp_path, "--keep-path", *action)

    assert done.returncode == 1
    assert "PREFIX" in done.stderr
    assert (tmp_path / name).read_text() == "mine"


def test_an_empty_prefix_is_refused() -> None:
    assert "PREFIX is empty" in installer("--prefix", "", "--uninstall").stderr


@pytest.mark.parametrize("before", ["", "alias l=ls\n", "alias l=ls"])
def test_a_shell_finds_the_command_until_it_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SHELL", "/bin/bash")
    profile = tmp_path / ".bashrc"
    profile.write_text(before)
    ours = Installation(tmp_path / "Zoë's $(files)")
    for file in (ours.marker, ours.environment / "bin" / "p2pfleet", ours.command.parent / "other"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(0o755)
    ours.command.symlink_to(LINK_TARGET)

    search_path.offer_command(ours, change_path=True)
    search_path.offer_command(ours, change_path=True)

    found = subprocess.check_output(["bash", "-c", ". ~/.bashrc; type -ap p2pfleet"], text=True)
    assert found.splitlines().count(str(ours.command)) == 1
    assert installer("--prefix", ours.prefix, "--uninstall").returncode == 0
    assert profile.read_text().strip() == before.strip()
    assert sorted(path.name for path in ours.prefix.rglob("*")) == ["bin", "lib", "other"]


@pytest.mark.parametrize(
    ("system", "shell", "present", "file"),
    [
        ("Darwin", "/bin/zsh", ".profile", ".zshrc"),
        ("Darwin", "/bin/bash", ".bashrc", ".bash_profile"),
        ("Darwin", "/bin/bash", ".profile", ".profile"),
        ("Linux", "/usr/bin/fish", ".profile", ".config/fish/config.fish"),
    ],
)
def test_the_profile_is_the_one_that_the_shell_reads(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    system: str,
    shell: str,
    present: str,
    file: str,
) -> None:
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path), "SHELL": shell})
    monkeypatch.setattr(search_path.platform, "system", lambda: system)
    (tmp_path / present).touch()

    assert search_path.shell_profile() == str(tmp_path / file)


def test_a_clone_on_windows_has_the_same_files(tmp_path: Path) -> None:
    """Git for Windows converts line ends by default, and writes links as text files."""
    index = subprocess.check_output(["git", "ls-files", "-sz"], cwd=CHECKOUT, text=True)
    entries = [entry.split("\t") for entry in index.split("\0") if entry]
    names = [name for _, name in entries]
    invalid = re.compile(r'(?i)[<>:"|?*\\]|[. ](/|$)|(^|/)(con|prn|aux|nul|com\d|lpt\d)([./]|$)')

    assert [name for mode, name in entries if not mode.startswith("100")] == []
    assert list(filter(invalid.search, names)) == []
    assert len({name.lower() for name in names}) == len(names)

    shutil.copy(CHECKOUT / ".gitattributes", tmp_path)
    (tmp_path / "table.csv").write_bytes(b"a\nb\n")
    for command in ("init -q", "add .", "checkout-index -a --prefix=clone/"):
        git = ["git", "-c", "core.autocrlf=true", *command.split()]
        subprocess.run(git, cwd=tmp_path, check=True, capture_output=True)
    assert (tmp_path / "clone" / "table.csv").read_bytes() == b"a\nb\n"


def test_packages_for_another_python_are_refused_before_any_change(tmp_path: Path) -> None:
    (tmp_path / "python3.9-linux-x86_64").mkdir()

    done = installer("--offline", tmp_path, "--prefix", tmp_path / "prefix")

    assert (done.returncode, (tmp_path / "prefix").exists()) == (1, False)
    assert "only for python3.9-linux-x86_64" in done.stderr
    assert "--download" in done.stderr
