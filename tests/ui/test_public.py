"""The public page without a real node: its content, routes, limits and export."""

from __future__ import annotations

import json
import re
import socket
import ssl
import stat
from contextlib import ExitStack, suppress

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.replies.public import Leader, Progress, Work
from p2pfleet.ui.public import app, limits, server
from p2pfleet.ui.public.content import Figures
from p2pfleet.ui.public.export import export_page
from p2pfleet.ui.public.limits import Clients, Rate, RateLimit
from p2pfleet.ui.public.render import POLICY, render, to_html
from tests.cli import fake_node
from tests.support.browser.public_page import (
    NEVER,
    connect,
    describe,
    elements,
    self_signed,
    served,
)
from tests.support.waiting import wait_until

MARKUP = '"><img src=x onerror=alert(1)>'


def answer(connection: socket.socket, request: bytes = b"GET / HTTP/1.0\r\n\r\n") -> bytes:
    """The status code, or nothing if the server closed the connection."""
    with connection, suppress(ConnectionError):
        connection.sendall(request)
        return connection.recv(12)[9:]
    return b""


# ---- content ----


def test_markup_in_every_field_stays_text(tmp_path):
    project = describe(tmp_path, name=MARKUP, purpose=MARKUP, contact=f"https://a.org/{MARKUP}")
    work = Work({MARKUP: 1}, 1, False, (Leader(MARKUP, 5, {}),))
    figures = Figures(1, (Progress(MARKUP, MARKUP, False, 3, 2, True, MARKUP),), work)
    html = render(project, figures, 0, live=True).decode()
    assert html.count("&lt;img src=x onerror=alert(1)&gt;") == 9
    assert "img" not in dict(elements(html))


@pytest.mark.parametrize(
    "text",
    [
        "<script>a</script> <a href=https://a.org>b</a>", "[a](javascript:alert(1))",
        "[a](JaVa&#x53;cript:alert(1))", "<javascript:alert(1)>", "[a](data:image/png;base64,AA)",
        "[a](//a.org)", "[a]\n\n[a]: vscode://x", "![<b>](file:///etc/passwd)",
    ],
)  # fmt: skip
def test_raw_html_and_unsafe_links_stay_text(text):
    assert dict(elements(to_html(text, ""))) == {"p": {}}


def test_markdown_keeps_its_form_and_loads_no_picture():
    text = "# Birds\n# Why\n![<i>](https://a.org/a.png) [![b](http://b.org/b)](mailto:c@d.org)\n\n"
    found = elements(to_html(text + "| a |\n|--:|", "birds"))
    assert [tag for tag, _ in found] == ["h2", "p", "a", "a", "table", "thead", "tr", "th"]
    assert [found[n][1]["href"] for n in (2, 3)] == ["https://a.org/a.png", "mailto:c@d.org"]
    assert found[-1][1] == {"class": "right"}


def test_figures_are_never_overstated(tmp_path):
    jobs = (Progress("a", "", False, 1000, 999, True), Progress("b", "", False, 10, 5, False))
    html = render(describe(tmp_path), Figures(0, jobs, None), 0, live=True).decode()
    assert re.findall(r'"state">([^<]*)', html) == ["99 %", "≥ 50 %"]
    assert "at least 5 of 10" in html
    assert "Work done" not in html, "a node that is no publisher has no receipts"


def test_the_page_says_what_is_estimated(tmp_path):
    jobs = (
        Progress("a", "", False, 7_200_000, 1_800_000, True, "speech", "about"),
        Progress("b", "", False, 300, 150, False, "texts", estimated=True),
        Progress("c", "", True, 300, 300, True, "pictures"),
    )
    html = render(describe(tmp_path), Figures(0, jobs, Work()), 0, live=True).decode()
    assert re.findall(r'"state">([^<]*)', html) == ["about 25 %", "about 50 %", "✓ Finished"]
    assert re.findall(r'(?s)"state">.*?"note">([^<]*)', html) == [
        "Results for 0.5 of about 2 hours of recordings",
        "Results for about 150 of 300 texts · its publisher is not connected now",
        "Results for 300 pictures",
    ]
    assert "about 620 MiB on disk" in html


def test_a_closed_project_says_to_ask_for_an_invitation(tmp_path):
    html = render(describe(tmp_path, closed=True), None, 0, live=True).decode()
    assert re.findall(r"p2pfleet join [^<]*", html) == ["p2pfleet join INVITATION"]


# ---- routes ----


def test_only_the_page_and_the_description_are_served(tmp_path):
    with served(tmp_path) as client:
        for path in ("/", "/index.html", "/birds/", "/birds"):
            page = client.get(path, follow_redirects=True)
            assert "Bird calls" in page.text
            assert page.headers["content-security-policy"].startswith(POLICY)
        assert client.get("/", headers={"Accept-Encoding": ""}).content.startswith(b"<!doctype")
        assert client.head("/").status_code == 200
        for path in ("/api/view", "/metrics", "/identity.key", "/%2e%2e/node.toml", "/birds/x"):
            assert client.get(path).status_code == 404
        assert client.post("/api/actions/pause", json={}).status_code == 405


@pytest.mark.parametrize(
    ("line", "status", "has_body"),
    [
        (b"HEAD /?from=mail", b"200", False),
        (b"GET /birds/?from=mail", b"200", True),
        (b"OPTIONS *", b"404", True),
        (b"GET /%ff%0a/x", b"404", True),
        (b"GET", b"400", True),
    ],
)
def test_a_request_in_pieces_from_a_client_that_has_finished_writing(
    tmp_path, line, status, has_body
):
    with served(tmp_path) as client, connect(client) as connection:
        for piece in (line, b" HTTP/1.1\r\nHost: a\r", b"\n\r\n"):
            connection.sendall(piece)
        connection.shutdown(socket.SHUT_WR)
        with connection.makefile("rb") as stream:
            head, _, body = stream.read().partition(b"\r\n\r\n")
    assert (head[9:12], bool(body)) == (status, has_body)
    assert (f"content-length: {len(body)}\r".encode() in head) == has_body


def test_the_description_is_served_exactly_and_followed(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(app, "REFRESH_S", 0)
    file = tmp_path / "project.json"
    with served(tmp_path) as client:
        assert client.get("/project.json").content == file.read_bytes()
        compact = json.dumps(json.loads(describe(tmp_path, name="Whales").document)).encode()
        file.write_bytes(compact)
        wait_until("the update", lambda: client.get("/project.json").content == compact)
        caplog.clear()
        file.write_bytes(compact.replace(b"Whales", b"Forged"))
        wait_until("a warning", lambda: client.get("/") and "signature" in caplog.text)
        assert "Whales" in client.get("/").text
        assert client.get("/project.json").content == compact


def test_visits_do_not_reach_the_node(tmp_path, monkeypatch):
    monkeypatch.setattr(app, "REFRESH_S", 3600)
    monkeypatch.setattr(app, "WAIT_S", 60)
    with fake_node.serving(tmp_path) as node, served(tmp_path) as client:
        leaders = [{"name": "Cy", "operations": 30, "amounts": {"texts": 12, "speech": 90_000}}]
        work = {"amounts": {"texts": 300, "speech": 5_400_000}, "helpers": 4, "leaders": leaders}
        node.answers["public"] = lambda _: {"online": 3, "jobs": [], "work": work, "visitors": None}
        pages = {client.get("/", params={"n": number}).text for number in range(5)}
    assert len(node.of("public")) == len(pages) == 1
    html = pages.pop()
    numbers = re.findall(r'"number">([^<]*)', html)
    assert numbers == ["3", "4", "1.5 hours of recordings", "300 texts"]
    assert re.search(r"Cy</bdi>.*<div>1.5 minutes of recordings</div><div>12 texts</div>", html)


# ---- limits ----


def test_a_refused_client_does_not_use_up_the_total():
    now_s = [100]
    limit = RateLimit(Rate(1, 5), Rate(0.5, 3), lambda: now_s[0])
    assert sum(limit.allows("a") for _ in range(50)) == 3
    assert [limit.allows(one) for one in ("b", "", "c")] == [True, True, False]
    assert [limit.allows("a") for now_s[0] in (101, 102, 102)] == [False, True, False]


def test_the_memory_of_addresses_is_bounded(monkeypatch):
    monkeypatch.setattr(limits, "ADDRESSES_MAX", 10)
    limit = RateLimit(Rate(1, 1000), Rate(1, 1), lambda: 0)
    assert all(limit.allows(str(number)) for number in range(100))
    # A refusal keeps an address in the table.
    assert [limit.allows(one) for one in ("90", "89", "90", "91")] == [False, True, False, True]


@pytest.mark.parametrize(
    ("peer", "forwarded", "client"),
    [
        ("192.0.2.1", "192.0.2.9", "192.0.2.1"),
        ("::ffff:10.0.0.1", "192.0.2.9, 192.0.2.1,10.0.0.2", "192.0.2.1"),
        ("10.0.0.1", "192.0.2.1:4711", "192.0.2.1"),
        ("10.0.0.1", "[2001:db8::1]:443", "2001:db8::/64"),
        ("10.0.0.1", "192.0.2.9, \xff", limits.UNREADABLE),
        ("10.0.0.1", "", ""),
    ],
)
def test_only_a_trusted_proxy_names_the_client(peer, forwarded, client):
    assert Clients(["10.0.0.0/8"]).of_request(peer, forwarded) == client


@pytest.mark.parametrize(("proxies", "last"), [(("127.0.0.1",), 200), ((), 429)])
def test_requests_are_limited_for_each_address(tmp_path, monkeypatch, proxies, last):
    monkeypatch.setattr(server, "OWN_REQUESTS", Rate(NEVER, 2))
    with served(tmp_path, proxies=proxies) as client:
        sent = [client.get("/", headers={"X-Forwarded-For": f"192.0.2.{n}"}) for n in (1, 1, 1, 2)]
    assert [one.status_code for one in sent] == [200, 200, 429, last]


def test_connections_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "OWN_CONNECTIONS_MAX", 2)
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(server, "OWN_CONNECTIONS", Rate(NEVER, 3))
    monkeypatch.setattr(server, "CONNECTION_S", 600)
    with served(tmp_path) as client, ExitStack() as stack:
        oldest, second = (stack.enter_context(connect(client, "127.0.0.2")) for _ in range(2))
        assert answer(connect(client, "127.0.0.2")) == b""
        stack.enter_context(connect(client, "127.0.0.3"))
        assert answer(connect(client, "127.0.0.4")) == b"200"
        assert (answer(oldest), answer(second)) == (b"", b"200")
        assert [answer(connect(client, "127.0.0.5")) for _ in range(4)] == [b"200"] * 3 + [b""]


def test_a_large_or_slow_request_is_cut_off(tmp_path, monkeypatch):
    with served(tmp_path) as client:
        for size, status in ((16_000, b"200"), (17_000, b"")):
            assert (
                answer(connect(client), b"GET / HTTP/1.0\r\nA: %b\r\n\r\n" % (b"a" * size))
                == status
            )
        assert answer(connect(client), b"\x16\x03\x01 no HTTP\r\n\r\n") == b"400"
        monkeypatch.setattr(server, "CONNECTION_S", 0.1)
        assert answer(connect(client), b"GET / HTTP/1.0\r\nA: ") == b""


# ---- certificates and export ----


def test_a_renewed_certificate_is_used_and_a_broken_one_is_not(tmp_path):
    def shown() -> str:
        return ssl.get_server_certificate(("127.0.0.1", client.base_url.port))

    chain, key = self_signed(tmp_path)
    with served(tmp_path, certificate=str(chain), key=str(key)) as client:
        assert client.base_url.scheme == "https"
        assert "Bird calls" in client.get("/").text
        renewed = self_signed(tmp_path)[0].read_text()
        assert shown() == renewed
        chain.write_text("half a file")
        assert shown() == renewed
    with pytest.raises(P2pfleetError, match="not a certificate"):
        server.Certificate(str(chain), str(key))


def test_an_export_is_readable_dated_and_has_its_policy(tmp_path):
    project, target = describe(tmp_path), tmp_path / "www" / "birds"
    export_page(tmp_path, target)
    done = export_page(tmp_path, target, "https://mirror.example.org/")
    (target / "plain").touch()
    html = (target / "index.html").read_text()
    assert (target / "project.json").read_bytes() == project.document
    assert len({stat.S_IMODE(path.stat().st_mode) for path in target.iterdir()}) == 1
    assert ("meta", {"http-equiv": "Content-Security-Policy", "content": POLICY}) in elements(html)
    assert re.search(r"A copy made on 20\d\d-\d\d-\d\d ", html)
    assert done.link == f"https://mirror.example.org#{project.fingerprint}"
    assert done.link in html
    assert not any("data-live" in attributes for _, attributes in elements(html))


def test_an_export_spares_other_pages_and_data_folders(tmp_path):
    describe(tmp_path)
    with pytest.raises(P2pfleetError, match="not the address"):
        export_page(tmp_path, tmp_path / "www", "javascript:alert(1)")
    (tmp_path / "index.html").write_text("my home page")
    with pytest.raises(P2pfleetError, match="not an earlier export"):
        export_page(tmp_path, tmp_path)
    (tmp_path / "identity.key").touch()
    with pytest.raises(P2pfleetError, match="private key"):
        export_page(tmp_path, tmp_path)
