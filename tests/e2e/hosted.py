"""A project with a host, in network namespaces, made by the two commands as they are printed.

    with hosted_internet(tmp_path) as net:
        laptop, server, link = net.project()    # the server's node runs, with a certificate
        ana = net.machine("ana")                # behind a symmetric NAT of its own
        ana.fleet("join", link, "--agree")
        ana.start("run")

The certificate authority is Debian's ``pebble``. Every machine has the same ``/etc/hosts``, no name
server, and no route out of the namespaces.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.testnet.netns import Internet, obstacle
from tests import debian
from tests.e2e.local import COMMAND
from tests.support.waiting import wait_until

NAME, AUTHORITY = "voices.example.org", "ca.example.org"
DIRECTORY = f"https://{AUTHORITY}:14000/dir"
TO_PEBBLE = f"--acme-directory {DIRECTORY} --accept-terms"

wants_pebble = pytest.mark.skipif(
    bool(obstacle()) or not shutil.which("pebble"), reason=obstacle() or "wants Debian's pebble"
)

_MOUNTS = 'mount --bind "$1" /etc/hosts; mount --bind "$2" /etc/resolv.conf; shift 2; exec "$@"'
_PROGRAM = """#!/bin/sh
[ "$1 $2" = "project new" ] && exec {python} -P -c '
from p2pfleet.node.project.owner import new_network
from p2pfleet.cli.main import main
new_network.DEFAULT_BITS = {bits}
main()' "$@"
exec {command} "$@"
"""


def write_program(folder: Path, python: str, command: list[str], bits: int) -> None:
    """Write ``folder/p2pfleet``, which runs ``command`` and gives projects a puzzle of ``bits``."""
    folder.mkdir(parents=True, exist_ok=True)
    text = _PROGRAM.format(python=shlex.quote(python), bits=bits, command=shlex.join(command))
    (folder / "p2pfleet").write_text(text)
    (folder / "p2pfleet").chmod(0o755)


class Printed(NamedTuple):
    """What ``--add-host`` prints for the server."""

    command: str
    key: str

    @classmethod
    def of(cls, text: str) -> Printed:
        (command,) = re.findall(r"(?m)^p2pfleet project host .*", text)
        (key,) = re.findall(r"(?m)^p2pfleet-secret-.*", text)
        return cls(command, key)


class Machine:
    """A ``host`` of the namespaces, whose default data folder is ``folder``."""

    def __init__(self, net: HostedInternet, host) -> None:
        self._net, self.host = net, host
        self.home = net.folder / host.name
        self.home.mkdir()
        self.folder = self.home / "data"
        self.client = ControlClient(self.folder, timeout_s=60)
        self.environment = net.environment | {"P2PFLEET_DATA_DIR": str(self.folder)}

    def command(self, *arguments) -> list[str]:
        """Return the command line that runs a program here. It needs ``environment``."""
        files = (self._net.folder / "hosts", self._net.folder / "resolv.conf")
        mounts = ["unshare", "--mount", "sh", "-ec", _MOUNTS, "sh", *files]
        return self.host.command([*mounts, *map(str, arguments)])

    def shell(self, line: str, typed: str = "", check: bool = True):
        """Run a command line to its end, with ``typed`` as its standard input."""
        done = subprocess.run(
            self.command("sh", "-c", line), input=typed, env=self.environment, cwd=self.home,
            capture_output=True, text=True, timeout=590, check=False,
        )  # fmt: skip
        assert not (check and done.returncode), f"{line[:200]}\n{done.stdout}{done.stderr}"
        return done

    def fleet(self, *arguments, check: bool = True):
        """Run a command of p2pfleet to its end."""
        return self.shell(shlex.join(["p2pfleet", *map(str, arguments)]), check=check)

    def spawn(self, *arguments) -> subprocess.Popen:
        """Start a program, which writes to :meth:`log` and ends with the namespaces."""
        with (self.home / "log").open("ab") as log:
            process = subprocess.Popen(
                self.command(*arguments), env=self.environment, cwd=self.home,
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self._net.stack.callback(stop, process)
        return process

    def start(self, *arguments) -> subprocess.Popen:
        """Start a command of p2pfleet that runs a node, and wait until that answers."""
        process = self.spawn("p2pfleet", *arguments)
        wait_until("the node answers", lambda: process.poll() is not None or self.client.alive())
        assert process.poll() is None, self.log()
        return process

    def log(self) -> str:
        return (self.home / "log").read_text(errors="replace")

    def notices(self) -> str:
        """Return what the running node says about its project."""
        found = self.client.call("status")["project_notices"]
        return " ".join(f"{one['text']} {one['remedy']}" for one in found)

    def allow_only(self, *ports: int) -> None:
        """Drop this machine's TCP to all other ports, as a campus firewall does."""
        self.firewall(
            "output", f"tcp dport != {{ {', '.join(map(str, ports))} }} ct state new drop"
        )

    def firewall(self, hook: str, rule: str) -> None:
        """Replace this machine's firewall by one nftables ``rule``, which spares loopback."""
        nft, variables = debian.find("nft")
        device = "oif" if hook == "output" else "iif"
        chain = f'type filter hook {hook} priority 0\n{device} "lo" accept\n{rule}\n'
        text = f"flush ruleset\ntable inet test {{\nchain only {{\n{chain}}}\n}}\n"
        environment = {**os.environ, **variables}
        self.host.run([nft, "-f", "-"], input=text, text=True, env=environment, check=True)

    def connect(self, name: str, port: int, tls: bool) -> socket.socket:
        """Connect from here. TLS verifies the name and the authority."""
        with self.host.inside():
            link = socket.create_connection((self._net.names[name], port), timeout=30)
        if not tls:
            return link
        context = ssl.create_default_context(cafile=self._net.roots)
        return context.wrap_socket(link, server_hostname=name)

    def get(self, name: str, port: int, path: str, tls: bool = True):
        """Return the status, the headers and the body of a response."""
        connection = HTTPConnection(name, port)
        with self.connect(name, port, tls) as connection.sock:
            connection.request("GET", path, headers={"User-Agent": "test"})
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def certificate(self, name: str = NAME) -> x509.Certificate | None:
        """Return the valid certificate that the server ``name`` shows this machine, if any."""
        with suppress(OSError), self.connect(name, 443, tls=True) as link:
            return x509.load_der_x509_certificate(link.getpeercert(binary_form=True))
        return None


class HostedInternet:
    """See :func:`hosted_internet`. ``roots`` is the file of the authorities that machines trust."""

    def __init__(self, folder: Path, internet: Internet, stack: ExitStack, bits: int) -> None:
        self.folder, self.internet, self.stack = folder, internet, stack
        self.names: dict[str, str] = {}
        self.roots = folder / "roots.pem"
        write_program(folder / "bin", sys.executable, COMMAND, bits)
        (folder / "resolv.conf").write_text("nameserver 127.0.0.1\noptions attempts:1\n")
        kept = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
        self.environment = kept | {
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "SSL_CERT_FILE": str(self.roots),
            "PEBBLE_VA_NOSLEEP": "1",
            "PEBBLE_WFE_NONCEREJECT": "0",
            "PEBBLE_AUTHZREUSE": "0",
        }
        self.authority = self.server(AUTHORITY)

    def point(self, name: str, machine: Machine) -> None:
        """Make ``name`` lead to ``machine``, also for the processes that run."""
        self.names[name] = machine.host.ip
        with (self.folder / "hosts").open("w") as file:  # the same inode, which is mounted
            file.write("127.0.0.1 localhost\n")
            file.writelines(f"{ip} {one}\n" for one, ip in self.names.items())

    def server(self, name: str = NAME, named: bool = True) -> Machine:
        """Add a machine with a public address, and unless ``named`` is false its DNS record."""
        machine = Machine(self, self.internet.host(name))
        if named:
            self.point(name, machine)
        return machine

    def machine(self, name: str) -> Machine:
        """Add a machine behind a symmetric NAT of its own."""
        router = self.internet.router(f"{name}-router", "symmetric")
        return Machine(self, self.internet.host(name, behind=router))

    def start_authority(self, lifetime_s: int) -> subprocess.Popen:
        """Start pebble, which forgets its accounts and makes a new root each time."""
        home = self.authority.home
        if not self.roots.exists():
            self.authority.shell(
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key "
                f"-out pem -subj /CN={AUTHORITY} -addext subjectAltName=DNS:{AUTHORITY}"
            )
            shutil.copy(home / "pem", self.roots)
        settings = {
            "listenAddress": "0.0.0.0:14000", "managementListenAddress": "0.0.0.0:15000",
            "certificate": "pem", "privateKey": "key", "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": lifetime_s,
            "profiles": {"shortlived": {"description": "", "validityPeriod": lifetime_s}},
        }  # fmt: skip
        (home / "pebble.json").write_text(json.dumps({"pebble": settings}))
        process = self.authority.spawn("pebble", "-config", "pebble.json")

        def root() -> bytes | None:
            with suppress(OSError):
                self.authority.get(AUTHORITY, 14000, "/dir")
                return self.authority.get(AUTHORITY, 15000, "/roots/0")[2]
            return None

        self.roots.write_bytes(self.roots.read_bytes() + wait_until("pebble answers", root))
        return process

    def new_project(self, laptop: Machine, *options: str) -> tuple[Printed, str]:
        """Run the first command, and return what it prints for the server, and the link."""
        (laptop.home / "about.md").write_text("We transcribe interviews.")
        made = laptop.fleet(
            "project", "new", "Oral histories", "--about", "about.md", "--contact",
            "me@example.org", "--add-host", NAME, *options,
        ).stdout  # fmt: skip
        return Printed.of(made), re.findall(r"(?m)^link +(\S+)", made)[0]

    def set_up(self, server: Machine, printed: Printed, options: str = TO_PEBBLE):
        """Run the second command, without touching the systemd of the machine that tests."""
        return server.shell(f"{printed.command} {options} --no-service", printed.key + "\n")

    def host(self, server: Machine, printed: Printed) -> subprocess.Popen:
        """Run the second command and the node, and wait until the page has its certificate."""
        self.set_up(server, printed)
        process = server.start("run")
        wait_until("the page answers", lambda: server.certificate(server.host.name))
        return process

    def project(self, *options: str) -> tuple[Machine, Machine, str]:
        """Run both commands, and return the laptop, the server and the link."""
        laptop, server = self.machine("laptop"), self.server()
        printed, link = self.new_project(laptop, *options)
        self.host(server, printed)
        return laptop, server, link


def stop(process: subprocess.Popen) -> None:
    """End a process of :meth:`Machine.spawn`."""
    process.terminate()
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextmanager
def hosted_internet(
    folder: Path, lifetime_s: int = 90 * 86_400, puzzle_bits: int = 8
) -> Iterator[HostedInternet]:
    """Build the namespaces, with ``pebble`` running as their attribute ``pebble``.

    Args:
        folder: Gets a subfolder for each machine.
        lifetime_s: That of certificates. A host renews a short one after half of it.
        puzzle_bits: The key puzzle of new projects, whose real 18 bits take minutes here.
    """
    with Internet(public="11.0.0.0/16") as internet, ExitStack() as stack:
        net = HostedInternet(folder, internet, stack, puzzle_bits)
        net.pebble = net.start_authority(lifetime_s)
        yield net
