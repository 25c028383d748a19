"""Every TLS client trusts the same roots, and explains a certificate that they refuse."""

from __future__ import annotations

import ast
import http.server
import re
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import certifi
import pytest
import trio

import p2pfleet
from p2pfleet.adapters.browser import engine
from p2pfleet.adapters.telemetry import http_client
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.internet import tls
from tests.adapters.telemetry import certificates

HOST = "127.0.0.1"


class Absent(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_error(404)

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def serving(folder: Path, age_h: int = 0, issuer: str = "") -> Iterator[int]:
    certificates.make(folder, age_h=age_h, issuer=issuer)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / f"{HOST}.pem", folder / f"{HOST}.key")
    with http.server.HTTPServer((HOST, 0), Absent) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@pytest.fixture
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The file of the server's authority, which nothing trusts yet."""
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("no_proxy", HOST)
    return str(tmp_path / f"{HOST}.pem")


def refusal(port: int, ca_file: str | None = None, name: str = HOST) -> tls.Distrust | None:
    try:
        with socket.create_connection((HOST, port)) as raw:
            tls.client_context(ca_file).wrap_socket(raw, server_hostname=name).close()
    except OSError as error:
        return tls.distrust(error, "its owner") or pytest.fail("no explanation")
    return None


@pytest.mark.usefixtures("authority")
@pytest.mark.parametrize("by_variable", [False, True])
def test_a_private_authority_needs_no_key_usage(tmp_path, monkeypatch, by_variable) -> None:
    certificates.make(tmp_path, "home")
    file = str(tmp_path / "home.pem")
    if by_variable:
        monkeypatch.setenv("SSL_CERT_FILE", file)
        file = None
    with serving(tmp_path, issuer="home") as port:
        assert refusal(port, file) is None
        assert "another name" in refusal(port, file, "other.example").reason
    with serving(tmp_path, age_h=5, issuer="home") as port:
        assert "expired" in refusal(port, file).reason


def test_an_authority_counts_if_certifi_or_a_variable_or_a_setting_names_it(
    tmp_path: Path, authority: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates.make(tmp_path, "other")
    other = str(tmp_path / "other.pem")
    with serving(tmp_path) as port:
        refused = refusal(port)
        assert refused
        assert "not trusted on this machine" in refused.reason
        assert refusal(port, authority) is None
        monkeypatch.setenv("SSL_CERT_FILE", authority)
        assert refusal(port) is None
        monkeypatch.setattr(certifi, "where", lambda: authority)
        monkeypatch.setenv("SSL_CERT_FILE", other)
        assert refusal(port) is None
        monkeypatch.delenv("SSL_CERT_FILE")
        if sys.platform != "win32":  # Wine's verifier takes no further roots
            assert refusal(port) is None
        assert refusal(port, other), "a configured authority is the only one"


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_macos_and_windows_verify_for_themselves(
    system: str, authority: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import truststore

    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", system)
        context = tls.client_context()
    assert type(context) is truststore.SSLContext
    assert context.check_hostname
    assert context.verify_mode == ssl.CERT_REQUIRED


@pytest.mark.parametrize("own_roots", [None, "/opt/conda/ssl/cert.pem"])
def test_a_python_built_for_another_distribution_finds_the_roots(
    tmp_path: Path, authority: str, monkeypatch: pytest.MonkeyPatch, own_roots: str | None
) -> None:
    nowhere = ssl.DefaultVerifyPaths(own_roots, None, "", "", "", "")
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: nowhere)
    monkeypatch.setattr(tls, "BUNDLES", (str(tmp_path / "none"), authority))
    with serving(tmp_path) as port, monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "linux")
        assert refusal(port) is None


def test_a_wrong_date_or_name_is_not_blamed_on_the_authority(
    tmp_path: Path, authority: str
) -> None:
    with serving(tmp_path, age_h=48) as port:
        old = refusal(port, authority)
    with serving(tmp_path) as port:
        other = refusal(port, authority, "other.test")
    assert old
    assert "expired" in old.reason
    assert "date" in old.advice
    assert "its owner" in old.advice
    assert other
    assert "another name" in other.reason
    assert "SSL_CERT_FILE" not in other.advice
    wrapped = ConnectionRefusedError()
    wrapped.__context__ = ExceptionGroup("", [wrapped])  # as trio leaves them
    assert tls.distrust(wrapped, "its owner") is None


def ask_telemetry(url: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask() -> None:
        async with http_client.client() as asking:
            await http_client.ask(asking, url, dict)

    try:
        trio.run(ask)
    except http_client.NoAnswer as error:
        raise P2pfleetError(error.trouble, error.advice) from None


def ask_registry(url: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "registry", lambda: url)
    engine.fetch_engine(folder)


def ask_hub(url: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import constants, utils

    from p2pfleet.models import hub

    close_session = getattr(utils, "close_session", None) or utils.reset_sessions  # before 1.0
    monkeypatch.setattr("p2pfleet.system.owns_process", True)
    monkeypatch.setattr(constants, "ENDPOINT", url)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(folder))
    close_session()
    try:
        hub.download("hf:org/name", progress=False)
    finally:
        close_session()


@pytest.mark.parametrize("ask", [ask_telemetry, ask_registry, ask_hub])
def test_each_client_uses_those_roots_and_explains_a_refusal(
    ask: Callable[..., None], tmp_path: Path, authority: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(tmp_path) as port:
        with pytest.raises(P2pfleetError, match="not trusted on this machine") as raised:
            ask(f"https://{HOST}:{port}", tmp_path, monkeypatch)
        assert "SSL_CERT_FILE" in raised.value.advice
        # Only client_context() calls this without a file.
        usual = ssl.create_default_context
        monkeypatch.setenv("SSL_CERT_FILE", certifi.where())
        monkeypatch.setattr(
            ssl, "create_default_context", lambda cafile=None: usual(cafile=cafile or authority)
        )
        with pytest.raises(P2pfleetError, match="404"):
            ask(f"https://{HOST}:{port}", tmp_path, monkeypatch)


def test_the_command_line_keeps_a_customised_hub_client(monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import get_session
    from huggingface_hub.utils import _http

    from p2pfleet.models import hub

    monkeypatch.setattr("p2pfleet.system.owns_process", True)
    own = _http.default_client_factory()
    monkeypatch.setattr(_http, "_GLOBAL_CLIENT", None)
    monkeypatch.setattr(_http, "_GLOBAL_CLIENT_FACTORY", lambda: own)
    with own:
        monkeypatch.setattr(hub, "_listing", lambda _: ("org/name", "0" * 40, {}))
        monkeypatch.setattr(hub, "replace_file", lambda *_: None)
        hub.open_repository("hf:org/name", progress=False)
        assert get_session() is own


HUB_CLIENT = """
import sys
from huggingface_hub import get_session
from p2pfleet.models import hub
from p2pfleet.cli.main import main

def listing(_):
    print(get_session() is before, before.is_closed)
    sys.exit(0)

before, hub._listing = get_session(), listing
main() if sys.argv[1:] else hub.open_repository("hf:org/name", progress=False)
"""


@pytest.mark.parametrize(
    ("words", "said"), [([], "True False"), (["convert", "hf:org/name", "out"], "False True")]
)
def test_only_the_command_line_replaces_the_client_of_the_hub(
    words: list[str], said: str, tmp_path: Path
) -> None:
    command = [sys.executable, "-c", HUB_CLIENT, *words]
    assert subprocess.check_output(command, text=True, cwd=tmp_path).strip() == said


_MAKES_CONTEXT = re.compile(r"(ssl|truststore)\.(SSLContext|_?create_\w+_context)|.*\.tls_set")
_CONNECTS = re.compile(
    r"httpx2?\.(\w*Client|\w*HTTPTransport|stream|request|get|head|post|put|patch|delete)"
    r"|(requests|urllib3|aiohttp|httpcore2?)\..*|urllib\.request\.(urlopen|urlretrieve|\w+_opener)"
    r"|http\.client\.HTTPSConnection|trio\.open_ssl_over_tcp_stream"
)
_OWN_CONTEXTS = {
    "system/internet/tls.py",
    "adapters/browser/http.py",  # a server
    "node/project/web/tls_certificate.py",  # checks that a server can load its certificate
    "adapters/network/bulk/tls_identity.py",  # nodes know each other by key
}


def other_clients(source: str) -> list[str]:
    """Return the calls in ``source`` that make a TLS client without ``client_context``."""
    nodes, names, ours = list(ast.walk(ast.parse(source))), {}, {"client_context()"}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for one in node.names:
                whole = one.name if module or one.asname else one.name.partition(".")[0]
                names[one.asname or whole] = module + whole
        elif isinstance(node, ast.Assign) and "client_context" in ast.unparse(node.value):
            ours |= set(re.findall(r"[\w.]+", ast.unparse(node.targets[0])))
    found = []
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        first, dot, rest = ast.unparse(call.func).partition(".")
        name = names.get(first, f"<{first}>") + dot + rest
        given = {ast.unparse(one.value).removeprefix("tls.") for one in call.keywords}
        if _MAKES_CONTEXT.fullmatch(name) or (_CONNECTS.fullmatch(name) and not given & ours):
            found.append(name)
    return found


@pytest.mark.parametrize(
    "source",
    [
        "import ssl; ssl.create_default_context()",
        "from ssl import SSLContext as Context; Context()",
        "import httpx; httpx.AsyncClient(verify=True)",
        "from urllib.request import urlopen; urlopen(url)",
        "import http.client; http.client.HTTPSConnection(host)",
        "import requests; requests.get(url)",
        "client.tls_set()",
    ],
)
def test_another_way_to_a_tls_client_is_recognised(source: str) -> None:
    assert other_clients(source)


@pytest.mark.parametrize(("url", "has_roots"), [("http://a.test", False), ("https://a.test", True)])
def test_only_https_reads_the_roots_and_no_context_trusts_blindly(url, has_roots, monkeypatch):
    monkeypatch.setenv("SSL_CERT_DIR", "none")  # OpenSSL's verifier on every system
    context = tls.client_context_for(url)
    assert bool(context.get_ca_certs()) == has_roots
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)


def test_no_module_makes_a_tls_client_in_another_way() -> None:
    package = Path(p2pfleet.__file__).parent
    hint = re.compile(r"ssl|tls_set|http|urllib|requests|truststore")
    texts = {
        file.relative_to(package).as_posix(): file.read_text("utf-8")
        for file in package.rglob("*.py")
    }
    found = {
        name: calls
        for name, text in texts.items()
        if name not in _OWN_CONTEXTS and hint.search(text) and (calls := other_clients(text))
    }
    assert not found, "Pass p2pfleet.system.internet.tls.client_context() to these."
