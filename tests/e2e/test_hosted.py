"""The two commands in namespaces, with pebble as the certificate authority."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import debian
from tests.e2e.hosted import (
    AUTHORITY,
    DIRECTORY,
    NAME,
    Printed,
    hosted_internet,
    stop,
    wants_pebble,
)
from tests.e2e.local import affine_model, inputs
from tests.support.waiting import wait_until
from tests.ui.proxy import AROUND, TEMPORARY

pytestmark = [pytest.mark.e2e, wants_pebble]


def shown(machine, name=NAME, file="project.json"):
    return json.loads(machine.get(name, 443, f"/{file}")[2])["description"]


@pytest.mark.long
def test_a_host_gets_a_certificate_and_renews_it_without_a_restart(tmp_path):
    with hosted_internet(tmp_path, lifetime_s=20) as net:
        laptop, server, link = net.project()
        first = wait_until("a certificate", laptop.certificate)
        assert link.startswith(f"https://{NAME}#")
        status, headers, _ = laptop.get(NAME, 80, "/tab/?a=1", tls=False)
        assert (status, headers["Location"]) == (308, f"https://{NAME}/tab/?a=1")
        assert laptop.get(NAME, 80, "/.well-known/acme-challenge/a", tls=False)[0] == 404
        wait_until("another one", lambda: laptop.certificate() not in (None, first))
        assert server.log().count("project page: listening") == 1
        assert server.log().count("listening on /dns/") == 1


@pytest.mark.long
def test_a_change_reaches_the_hosts_while_the_laptops_node_is_stopped(tmp_path):
    with hosted_internet(tmp_path) as net:
        laptop, first, link = net.project()
        assert b'id="start"' in laptop.get(NAME, 443, "/")[2]
        told = laptop.fleet("project", "update", "--name", "Voices").stderr
        assert f"https://{NAME} has the change" in told
        assert shown(laptop)["name"] == "Voices"

        other = "b.example.org"
        second = net.server(other)
        net.host(second, Printed.of(laptop.fleet("project", "update", "--add-host", other).stdout))
        assert shown(laptop)["addresses"] == shown(laptop, other)["addresses"]
        assert link.replace(NAME, other).encode() in laptop.get(other, 443, "/")[2]
        assert laptop.fleet("project", "replace-key").stderr.count("has the change") == 2

        ana = net.machine("ana")
        assert "Warning: the project" not in ana.fleet("join", link, "--agree").stderr
        files = affine_model(tmp_path / "m.onnx"), *inputs(tmp_path / "in", 1)
        assert "a host publishes no jobs" in first.fleet("submit", *files, check=False).stderr

        told = laptop.fleet("project", "update", "--remove-host", NAME).stderr
        assert f"The link is now https://{other}#" in told
        assert told.count("has the change") == 2
        assert re.search("(?m)^host .* removed or replaced this host", first.fleet("status").stdout)
        assert not second.notices()


@pytest.mark.long
def test_each_obstacle_to_a_certificate_is_named_with_its_remedy(tmp_path):
    with hosted_internet(tmp_path) as net:
        laptop, server = net.machine("laptop"), net.server(named=False)
        net.set_up(server, net.new_project(laptop)[0])
        node = server.start("run")

        def repeated():
            done = server.fleet("project", "host", "--no-service", check=False)
            return done.returncode, done.stderr

        wait_until("status names the DNS", lambda: "not in the DNS" in server.notices())
        assert "order" not in net.authority.log().lower().replace("orders per page", "")
        net.point(NAME, server)
        server.firewall("input", "tcp dport 80 reject with tcp reset")
        code, said = repeated()
        assert (code, "Open TCP port 80" in said, "AAAA" in said) == (1, True, True)
        server.firewall("input", "")
        stop(net.pebble)
        code, said = repeated()
        assert (code, "outgoing HTTPS" in said) == (1, True)

        net.start_authority(90 * 86_400)  # it has forgotten the account
        assert repeated()[0] == 0
        first = wait_until("a certificate", laptop.certificate)
        (file,) = server.folder.glob("acme/*/certificate.pem")
        file.write_bytes(b"")
        wait_until("another one", lambda: laptop.certificate() not in (None, first))
        wait_until("no notice", lambda: not server.notices())
        assert node.poll() is None


@pytest.mark.long
def test_a_closed_projects_host_admits_members_and_follows_a_new_key(tmp_path):
    with hosted_internet(tmp_path) as net:
        laptop, server, _ = net.project("--closed")
        ana = net.machine("ana")
        ana.fleet("join", laptop.fleet("network", "invite").stdout.strip(), "--agree")
        ana.start("run")
        wait_until("the host admits her", lambda: ana.client.call("status")["project"])

        told = laptop.fleet("project", "replace-key").stderr
        (command,) = re.findall(r"p2pfleet project host p2pfleet-host\S+", told)
        server.shell(f"{command} --no-service")
        assert "has the change" in laptop.fleet("project", "update", "--name", "Voices").stderr
        assert shown(laptop, file="keys.json")["name"] == "Voices"
        assert server.client.call("status")["network"]["member"]


@pytest.mark.long
def test_the_printed_proxy_configuration_passes_the_page_and_websockets(tmp_path):
    with hosted_internet(tmp_path) as net:
        laptop, server, page = net.machine("laptop"), net.server(), f"https://{NAME}/voices"
        printed, link = net.new_project(laptop, "--add-host", page)
        text = net.set_up(server, printed, "").stdout
        location = text[text.index("location ") :]
        manual = (Path(__file__).parents[2] / "docs/reference/hosts.md").read_text()
        assert " ".join(location.split()) in " ".join(manual.replace("papers", "voices").split())
        server.shell(
            f"openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out pem -subj /CN={NAME} "
            f"-addext subjectAltName=DNS:{NAME}; cat pem >>{net.roots}"
        )
        block = (
            f"server {{ listen 443 ssl; ssl_certificate pem; ssl_certificate_key key; {location}}}"
        )
        temporary = " ".join(f"{kind}_temp_path {kind};" for kind in TEMPORARY)
        text = AROUND.replace("TEMPORARY", temporary).replace("SERVER", block)
        (server.home / "nginx.conf").write_text(text)
        nginx, variables = debian.find("nginx")
        settings = [f"{name}={value}" for name, value in variables.items()]
        server.spawn("env", *settings, nginx, "-p", server.home, "-c", "nginx.conf", "-e", "stderr")
        server.start("run")
        wait_until("the page", lambda: laptop.get(NAME, 443, "/voices/")[0] == 200)

        laptop.allow_only(443)
        assert link.startswith(f"{page}#")
        assert f"{page} has the change" in laptop.fleet("project", "update", "--name", "V").stderr


@pytest.mark.long
def test_a_terminal_shows_the_terms_and_not_the_key(tmp_path):
    with hosted_internet(tmp_path) as net:
        server = net.server()
        printed, _ = net.new_project(net.machine("laptop"))
        line = f"{printed.command} --acme-directory {DIRECTORY} --no-service"
        ours, theirs = pty.openpty()
        process = subprocess.Popen(
            server.command("sh", "-c", line), env=server.environment, start_new_session=True,
            stdin=theirs, stdout=theirs, stderr=theirs,
        )  # fmt: skip
        os.close(theirs)
        screen = b""
        with open(ours, "r+b", buffering=0) as terminal:
            for shown, typed in (("[y/N]", "y"), ("not shown): ", printed.key), ("next ", "")):
                while shown.encode() not in screen:
                    screen += terminal.read(4096)
                terminal.write(f"{typed}\n".encode() if typed else b"")
            assert process.wait() == 0
        assert b"Its terms: data:text/plain" in screen
        assert printed.key[20:40].encode() not in screen


@pytest.mark.long
def test_a_host_without_a_name_gets_a_certificate_for_its_address(tmp_path):
    with hosted_internet(tmp_path) as net:
        laptop, server, ana = net.machine("laptop"), net.server(named=False), net.machine("ana")
        address = net.names[server.host.ip] = server.host.ip
        printed, link = net.new_project(laptop, "--add-host", address)
        net.set_up(server, printed)
        server.start("run")
        wait_until("a certificate", lambda: laptop.certificate(address))
        ana.allow_only(443)
        ana.fleet("join", link, "--agree")
        ana.start("run")
        wait_until("she enters through the page", lambda: ana.client.call("status")["peers"])


REVOKE = """
import sys
from pathlib import Path
from p2pfleet.adapters.certificate_authority import JWKEC, _session, x509
pem = Path(sys.argv[2]).read_bytes()
with _session(sys.argv[1], JWKEC.load(pem)) as acme:
    acme.revoke(x509.load_pem_x509_certificates(pem)[0], 1)
"""


@pytest.mark.long
def test_a_revoked_certificate_is_replaced_even_if_the_authority_refuses_to_link_them(tmp_path):
    with hosted_internet(tmp_path) as net:
        if b"renewalInfo" not in net.authority.get(AUTHORITY, 14000, "/dir")[2]:
            pytest.skip("wants a pebble with renewal information, such as 2.10")
        laptop, server, _ = net.project()
        (file,) = server.folder.glob("acme/*/certificate.pem")
        plan, revoked = file.with_name("schedule.json"), file.read_bytes()

        def planned(field):
            return plan.exists() and json.loads(plan.read_text())[field]

        def replaced(step):
            wait_until("a window", lambda: planned("window"))
            step()
            plan.unlink()  # instead of waiting for six hours
            wait_until("an order", lambda: planned("not_before"))
            assert file.read_bytes() != revoked

        def restore():
            (tmp_path / "old.pem").write_bytes(revoked)
            (tmp_path / "old.pem").replace(file)

        replaced(lambda: server.shell(f"{sys.executable} - {DIRECTORY} {file}", REVOKE))
        assert net.authority.log().count("is a replacement of") == 1
        replaced(restore)  # the authority has seen it replaced already
        file.with_name("account.key").unlink()
        replaced(restore)
        assert net.authority.log().count("POST /order-plz") == 6
        assert laptop.certificate()
