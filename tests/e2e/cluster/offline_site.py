"""A machine without internet, in namespaces that end with the test. It can run Debian's Slurm."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.support.waiting import wait_until

ROOT = "/run/site"
NOBODY = 65534
# The empty folders hide the real machine's daemons and cgroups from Slurm.
_BOOT = f"""hostname node1; ip link set lo up
ip link add lan up type bridge; ip addr add 10.9.0.1/24 dev lan
mount -t tmpfs -o mode=755 none /run; mount -t tmpfs none /sys/fs/cgroup
mkdir {ROOT} /run/munge /run/slurm; mount --bind . {ROOT}
printf '127.0.0.1 localhost\\n10.9.0.1 node1\\n' > /run/hosts; mount --bind /run/hosts /etc/hosts
echo up; read _"""
_SLURM = """ClusterName=test
SlurmctldHost=node1
StateSaveLocation=/run/slurm/state
SlurmdSpoolDir=/run/slurm/spool
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SlurmdParameters=config_overrides
MailProg=/bin/true
MinJobAge=36000
NodeName=node1 CPUs=8 RealMemory=16384
PartitionName=all Nodes=node1 Default=YES
"""


class Site:
    """Runs shell lines in the home folders under ``folder``. Only ``root`` has privileges."""

    def __init__(self, folder: Path, first: int) -> None:
        self.folder, self._first = folder, first
        self.started: list[subprocess.Popen[bytes]] = []

    def home(self, user: str) -> Path:
        (home := self.folder / user).mkdir(exist_ok=True)
        os.chown(home, NOBODY, NOBODY)
        return home

    def _command(self, user: str, line: str) -> list[str]:
        self.home(user)
        uid = 0 if user == "root" else NOBODY
        return [
            "nsenter", f"-t{self._first}", "-n", "-m", "-p", "-u", "-i", f"-S{uid}", f"-G{uid}",
            "env", "-i", f"--chdir={ROOT}/{user}", f"HOME={ROOT}/{user}",
            f"PATH={ROOT}/bin:/usr/bin:/usr/sbin", f"SLURM_CONF={ROOT}/slurm.conf",
            "sh", "-ec", line,
        ]  # fmt: skip

    def run(self, user: str, line: str) -> str:
        done = subprocess.run(
            self._command(user, line), input="", capture_output=True, text=True, timeout=900,
            check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, user: str, line: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{user}.log").open("a") as log:
            command = self._command(user, line)
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.started.append(process)
        return process

    def start_slurm(self) -> None:
        (self.folder / "slurm.conf").write_text(_SLURM)
        (self.folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        files = " ".join(f"--{one}-file=/run/munge/{one}" for one in ("key", "log", "seed"))
        self.run("root", f"mungekey -k /run/munge/key; munged {files}")
        for daemon in ("slurmctld", "slurmd"):
            self.start("root", f"exec {daemon} -D")
        wait_until("Slurm", lambda: self.run("root", "sinfo -ho %t || true") == "idle\n", 120)


@contextmanager
def open_site(folder: Path) -> Iterator[Site]:
    folder.chmod(0o755)
    command = ["unshare", "-nmpuif", "--mount-proc", "--kill-child", "bash", "-ec", _BOOT]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as up:
        assert up.stdout.readline() == b"up\n"
        site = Site(folder, psutil.Process(up.pid).children()[0].pid)
        try:
            yield site
        finally:
            up.stdin.close()
            for process in site.started:
                process.wait()
