"""A machine of ``hosted_internet`` that boots systemd on a copy-on-write disk, and has a user."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from p2pfleet.installation.pythons import VERSION
from tests.e2e.hosted import HostedInternet, Machine
from tests.packaging import wheels
from tests.packaging.stranger import PATIENCE_S, terminal
from tests.support.installation import BOOT, SYSTEMD
from tests.support.waiting import wait_until

USER, HOME = "volunteer", "/home/volunteer"
CGROUPS = [Path(one.mountpoint) for one in psutil.disk_partitions(True) if one.fstype == "cgroup2"]
VERSION_1 = [
    path
    for path in (Path("/sys/fs/cgroup/systemd"), Path("/sys/fs/cgroup/cpu"))
    if Path("/sys/fs/cgroup/cpu/cpu.shares").exists()
]
"""The further hierarchies that systemd needs for CPU weights, if those are not in version 2."""
_PROGRAMS = (SYSTEMD, "dbus-daemon", "gio")
_PAM = list(Path("/lib").glob("*/security/pam_systemd.so"))

wants_systemd = pytest.mark.skipif(
    not (all(map(shutil.which, _PROGRAMS)) and _PAM and CGROUPS and wheels.folder().is_dir())
    or os.geteuid() != 0
    or not os.path.realpath(sys.base_prefix).startswith(("/usr", "/opt")),
    reason="wants root, cgroup2, a Python in /usr or /opt, `make fetch`, libpam-systemd and "
    "libglib2.0-bin",
)

# 'systemctl exit 0' shuts the machine down, and it boots again with the same disk.
_POWER = """for group in "${@:3}"; do echo $$ >"$group/cgroup.procs"; done
mount -t tmpfs -o size=6g tmpfs "$2/layer"
while unshare --mount --pid --fork --uts --ipc --cgroup --kill-child bash "$1" "$2"; do :; done"""
_TARGET = "[Unit]\nWants=multi-user.target\nAfter=multi-user.target\n"
# These would change the kernel or use the console of the machine that tests.
_MASKED = (
    "systemd-sysctl.service", "systemd-binfmt.service", "systemd-modules-load.service",
    "systemd-udevd.service", "systemd-udev-trigger.service", "getty.target", "timers.target",
)  # fmt: skip
# Offline, uv prefers an index page in the tester's cache to the folder of packages, and then fails.
_SET_UP = f"""mkdir -p /root/.cache/uv; mount -t tmpfs tmpfs /root/.cache/uv
cat /out/hosts >/etc/hosts; rm /etc/resolv.conf; cp /out/resolv.conf /etc
cat /out/roots.pem >>/etc/ssl/certs/ca-certificates.crt
cd /etc/ssl/certs; csplit -sz -b %d.pem -f test /out/roots.pem /BEGIN/ '{{*}}'; openssl rehash
mkdir /out/bin; ln -s {Path(sys.executable).resolve()} /out/bin/python{VERSION}
printf '#!/bin/sh\\necho "$1" >>/out/opened\\n' >/out/bin/browser; chmod 755 /out/bin/browser
chmod 1777 /out; : >/etc/environment; useradd --create-home --shell /bin/bash {USER}"""
# Without Landlock and namespaces, a sandbox has grade C.
_WEAK = (
    "RestrictNamespaces=yes", "SystemCallErrorNumber=ENOSYS",
    "SystemCallFilter=~landlock_create_ruleset",
)  # fmt: skip


class Booted:
    """``out`` is the machine's ``/out``. With ``weak``, its user gets no good sandbox.

    ``weights`` makes ``CPUWeight=`` work under cgroup version 1 too. ``group`` is then the control
    group that gives the whole machine its share of the processor.
    """

    def __init__(
        self, net: HostedInternet, machine: Machine, user: str = USER, weak=False, weights=False
    ) -> None:
        self.host, self.out, self._user = machine.host, machine.home / "out", user
        self._limits = _WEAK if weak else ()
        folder, units = machine.home, machine.home / "units"
        for one in (units / "user@.service.d", folder / "state", folder / "layer", self.out):
            one.mkdir(parents=True)
        (units / "probe.target").write_text(_TARGET)
        (units / "user@.service.d/weak.conf").write_text("\n".join(["[Service]", *self._limits]))
        for name in _MASKED:
            (units / name).touch()
        (folder / "places").write_text(f"{wheels.folder().resolve()}\n")
        for name in ("hosts", "resolv.conf", "roots.pem"):
            shutil.copy(net.folder / name, self.out)
        name, more = f"p2pfleet-test-{secrets.token_hex(4)}", VERSION_1 if weights else []
        self._groups = [one / name for one in (CGROUPS[0], *more)]
        self._group, self.group = self._groups[0], self._groups[-1]
        for one in self._groups:
            one.mkdir()
        if more:
            (folder / "version-1").touch()
        self._power = self.host.popen(
            ["unshare", "--mount", "bash", "-ec", _POWER, "sh", BOOT, folder, *self._groups],
            stdin=subprocess.DEVNULL,
        )
        self._init = 0
        net.stack.callback(self._switch_off)
        self._wait_for_boot()
        self.as_root(_SET_UP)

    def _wait_for_boot(self) -> None:
        def init() -> int | None:
            assert self._power.poll() is None, "systemd does not start in a namespace here"
            with suppress(psutil.Error, IndexError):
                found = psutil.Process(self._power.pid).children()[0].children()[0]
                return found.pid if found.name() == "systemd" and found.pid != self._init else None
            return None

        self._init = wait_until("systemd starts", init, 300)
        wait_until(
            "it has booted",
            lambda: self.as_root("systemctl is-active probe.target || true") == "active\n",
        )

    def _switch_off(self) -> None:
        with suppress(AssertionError):
            self.as_root("journalctl >/out/journal")
        (self._group / "cgroup.kill").write_text("1")
        self._power.wait()
        wait_until("its end", lambda: "populated 0" in (self._group / "cgroup.events").read_text())
        for group in self._groups:
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()

    def reboot(self) -> None:
        subprocess.run(self._inside("systemctl", "exit", "0"), check=False)
        self._wait_for_boot()

    def _inside(self, *command: str) -> list[str]:
        spaces = ("--mount", "--pid", "--net", "--uts", "--ipc")
        clean = ("env", "-i", "PATH=/usr/sbin:/usr/bin")
        return ["nsenter", f"--target={self._init}", *spaces, *clean, *command]

    def _session(self, line: str, *options: str) -> list[str]:
        """Return the command that runs ``line`` in a login session of the user."""
        script, packages = self.out / secrets.token_hex(4), f"/places{wheels.folder().resolve()}"
        script.write_text(
            "cd; export PATH=~/.local/bin:/out/bin:/usr/local/bin:/usr/bin LANG=C.UTF-8\n"
            f"export BROWSER=browser PIP_NO_INDEX=1 UV_OFFLINE=1 {{PIP,UV}}_FIND_LINKS={packages}\n"
            f"{line}\n"
        )
        settings = (
            f"-p{one}" for one in (f"User={self._user}", "PAMName=runuser-l", *self._limits)
        )
        return self._inside(
            "systemd-run", "-qG", *options, *settings, "bash", "-e", f"/out/{script.name}"
        )

    def as_root(self, line: str) -> str:
        """Run a command line outside any session, and return its output."""
        return _output(self._inside("bash", "-ec", line))

    def shell(self, line: str) -> str:
        """Run a command line as the user, and return its output."""
        return _output(self._session(line, "--pipe", "--wait"))

    def fleet(self, arguments: str):
        return json.loads(self.shell(f"p2pfleet {arguments} --json || true"))

    def log_in(self, line: str = "exec sleep infinity") -> None:
        """Begin a session that stays open while ``line`` runs, as a desktop's does."""
        _output(self._session(line))

    def cpu_s(self, pid: int) -> float:
        """Return the processor time of the service or session that a process is in."""
        path = self.as_root(f"sed -n s,^0::/,,p /proc/{pid}/cgroup").strip()
        return int((CGROUPS[0] / path / "cpu.stat").read_text().split()[1]) / 1e6

    def terminal(self, line: str):
        """Open a terminal that runs ``line``, and hangs up at the end of the block."""
        return terminal(subprocess.Popen, self._session(f"{line}\nexec bash", "--pty"))

    def launch(self) -> str:
        """Start the launcher as a desktop does, and return the URL that it gives the browser."""
        (opened := self.out / "opened").unlink(missing_ok=True)
        self.shell("gio launch .local/share/applications/p2pfleet.desktop &>>/out/launcher")
        return wait_until(
            "the browser opens", lambda: opened.exists() and opened.read_text(), 120
        ).strip()

    def programs(self) -> list[str]:
        """Return the command lines of the user's processes of Python or p2pfleet."""
        lines = self.as_root(f"ps -ww -u {self._user} -o args= || true").splitlines()
        return [one for one in lines if "python" in one or "p2pfleet" in one]


def _output(command: list[str]) -> str:
    done = subprocess.run(
        command, input="", capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout
