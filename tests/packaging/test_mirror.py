"""The installer in a company's network, which is described in pip's settings alone."""

import select
import socket
import ssl
import subprocess
import threading
from base64 import b64encode
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from p2pfleet.testnet.netns import Internet
from tests.e2e.hosts import wants_hosts
from tests.packaging import wheels
from tests.packaging.releases import User, release

pytestmark = [pytest.mark.packaging, pytest.mark.e2e, pytest.mark.long, wants_hosts]


class Mirror(SimpleHTTPRequestHandler):
    """Every package's page lists all files. It wants a password."""

    def do_GET(self):
        if self.headers["Authorization"] != f"Basic {b64encode(b'me:secret').decode()}":
            return self.send_error(401)
        self.directory = str(wheels.folder())
        self.path = "/" + self.path.rpartition("/")[2]
        return super().do_GET()


class Proxy(BaseHTTPRequestHandler):
    """Only it knows the mirror's name."""

    def do_CONNECT(self):
        self.server.asked.add(self.path)
        with socket.create_connection(self.server.mirror) as mirror, suppress(OSError):
            self.send_response(200)
            self.end_headers()
            other = {mirror: self.connection, self.connection: mirror}
            while data := (ready := select.select(other, [], [])[0][0]).recv(2**16):
                other[ready].sendall(data)


def test_every_package_comes_through_the_proxy_from_the_mirror(tmp_path):
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=mirror.test",
         "-addext", "subjectAltName=DNS:mirror.test", "-keyout", "key.pem", "-out", "own.pem"],
        cwd=tmp_path, check=True, capture_output=True,
    )  # fmt: skip
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "own.pem", tmp_path / "key.pem")
    tree = release(tmp_path / "source", "1.0.0", quick=False)
    with Internet(seed=1) as internet, ExitStack() as stack:
        host = internet.host("pc")
        with host.inside():  # so are their threads
            mirror, proxy = (
                stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), one))
                for one in (Mirror, Proxy)
            )
            mirror.socket = tls.wrap_socket(mirror.socket, server_side=True)
            proxy.mirror, proxy.asked = mirror.server_address, set()
            for server in (mirror, proxy):
                threading.Thread(target=server.serve_forever, daemon=True).start()
                stack.callback(server.shutdown)
        user = stack.enter_context(closing(User(tmp_path / "home", host)))
        user.variables = {k: v for k, v in user.variables.items() if k[:3] not in ("PIP", "UV_")}
        (user.home / ".config/pip").mkdir(parents=True)
        (tmp_path / "site.txt").write_text("numpy<2\n")
        settings = (
            "[global]\nindex-url = https://me:secret@mirror.test/simple\nretries = 0\n"
            f"proxy = http://127.0.0.1:{proxy.server_port}\nextra-index-url =\nfind-links =\n"
            f"constraint = {tmp_path / 'site.txt'}\n"
        )

        (user.home / ".config/pip/pip.conf").write_text(settings)
        refused = user.install(tree, code=1).stderr
        assert "index-url, proxy or cert" in refused
        assert "secret" not in refused

        (user.home / ".config/pip/pip.conf").write_text(f"{settings}cert = {tmp_path}/own.pem\n")
        user.install(tree)
        assert (user.version(), proxy.asked) == ("1.0.0", {"mirror.test:443"})
        assert "max_others_cpu_pct" in user.fleet("manual", "docs/volunteering/policy.md").stdout
