"""The dashboard's server without a node: access control, bad requests and start-up errors."""

import re
import socket
import threading
from pathlib import Path

import httpx
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import DEFAULT_NETWORK, join_network
from p2pfleet.node.project.folders import make_place
from p2pfleet.ui.access import PAGE_HEADER, Access, PublicUrl
from p2pfleet.ui.app import STATIC
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.metrics import METRICS
from p2pfleet.ui.pages import status_of
from p2pfleet.ui.server import TOKEN_VARIABLE, serving
from tests.cli import fake_node
from tests.ui.login import token_in

ROUTES = ("/api/view", "/metrics", "/missing", "/download/x/y", "/api/view.js")


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with serving(Fleet(tmp_path_factory.mktemp("data"))) as found:
        yield found


@pytest.fixture
def client(served):
    with httpx.Client(base_url=served.url.partition("/?")[0], trust_env=False, timeout=60) as made:
        yield made


@pytest.fixture
def owner(served, client):
    client.headers[PAGE_HEADER] = token_in(client.get(served.url))
    return client


@pytest.mark.parametrize("route", ROUTES)
def test_every_route_with_data_needs_the_token(client, served, route):
    cookie = f"p2pfleet-{client.base_url.port}"
    for wrong in ({}, {"Authorization": "Bearer x"}, {PAGE_HEADER: "x"}, {"Cookie": f"{cookie}=x"}):
        assert client.get(route, params={"token": "é"}, headers=wrong).status_code == 401
    bearer = {"Authorization": f"Bearer {served.url.partition('token=')[2]}"}
    assert client.get(route, headers=bearer).status_code in (200, 404)


def test_only_a_login_gives_the_page_the_token_and_never_as_a_cookie(served, client):
    response = client.get(served.url)

    assert served.url.startswith("http://127.0.0.1:")
    assert not served.exposed
    assert (token_in(response), response.headers.get("set-cookie")) == (served.token, None)
    assert "default-src 'none'" in response.headers["content-security-policy"]
    assert client.get("/api/view").status_code == 401
    for other in ("/", "/?token=", "/?token=é", f"/app.js?token={served.token}"):
        assert served.token not in client.get(other).raise_for_status().text
    assert client.get("/download/unknown").status_code == 404


def test_the_page_leaves_a_proxy_its_own_password(owner):
    assert owner.get("/api/view", auth=("proxy", "password")).status_code == 200


def test_without_a_project_the_page_says_how_to_get_one(tmp_path):
    def command():
        return status_of(Fleet(tmp_path).member(None))[1]["command"]

    assert command() == f"p2pfleet join LINK --data-dir {tmp_path}"
    join_network(tmp_path, DEFAULT_NETWORK)
    assert command().startswith("p2pfleet join")
    make_place(tmp_path, NetworkFile(NetworkParameters("stars", puzzle_bits=0)))
    assert command() == f"p2pfleet run --data-dir {tmp_path}"


def test_the_browsers_token_works_once(served, client):
    assert [token_in(client.get(served.launch_url)) for _ in "ab"] == [served.token, ""]


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "attacker.example"},
        {"Host": "127.0.0.1.attacker.example:80"},
        {"Host": "192.0.2.1"},
        {"Origin": "http://attacker.example"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
    ],
)
def test_a_foreign_host_or_origin_is_refused_even_with_the_token(served, client, headers):
    response = client.get(served.url, headers=headers)

    assert response.status_code == 403
    assert served.token not in response.text


def test_a_proxy_on_this_machine_may_add_https(served, client):
    proxied = {"Host": "localhost:8443", "X-Forwarded-Proto": "https"}

    def login(origin, headers=proxied):
        return client.get(served.url, headers={**headers, "Origin": origin})

    assert token_in(login("https://localhost:8443")) == served.token
    for origin in ("http://localhost:8443", "https://localhost", "https://localhost:8444"):
        assert login(origin).status_code == 403
    assert login("https://localhost:8443", {"Host": "localhost:8443"}).status_code == 403


def test_behind_an_undeclared_proxy_the_page_loads_and_names_the_option(owner):
    origin = {"Origin": "https://home.example.org"}

    assert owner.get("/app.js", headers=origin).status_code == 200
    assert owner.get("/api/view", headers=origin).status_code == 403
    assert "--public-url" in owner.post("/api/actions/pause", json={}, headers=origin).text
    assert "--public-url" in owner.get("/app.js", headers={"Host": "home.example.org"}).text


def test_a_public_url_allows_its_host_and_only_its_origin(tmp_path):
    public = "https://home.example.org:8443"
    with (
        serving(Fleet(tmp_path), public_url=f"{public}/fleet") as served,
        httpx.Client(base_url=served.listening, trust_env=False, timeout=60) as client,
    ):
        base, _, token = served.url.partition("?token=")
        client.headers["Authorization"] = f"Bearer {token}"

        def pause(host, origin, path="/api/actions/pause"):
            return client.post(path, json={}, headers={"Host": host, "Origin": origin}).status_code

        assert base == f"{public}/fleet/"
        # nginx sends $http_host, $host or, by default, the address that it forwards to.
        for host in ("home.example.org:8443", "home.example.org", "127.0.0.1:8741"):
            assert pause(host, public) == pause(host, public, "/fleet/api/actions/pause") == 503
            for origin in (f"http://{host}", "https://home.example.org", "null"):
                assert pause(host, origin) == 403
        assert pause("other.example.org", public) == 403
        assert client.post("/api/actions/pause", content=b"1").headers["connection"] == "close"
        login = client.get("/fleet", params={"token": token}, follow_redirects=True)
        assert login.url.path == "/fleet/"
        assert token_in(login) == token


@pytest.mark.parametrize(
    ("text", "origin", "prefix"),
    [
        ("HTTPS://Home.Example.org:443/", "https://home.example.org", ""),
        ("http://garage.lan:8741/a/b/", "http://garage.lan:8741", "/a/b"),
        ("https://[2001:DB8:0::1]/apiary", "https://[2001:db8::1]", "/apiary"),
        ("https://bücher.example", "https://xn--bcher-kva.example", ""),
    ],
)
def test_a_public_url_is_written_as_browsers_send_it(text, origin, prefix):
    found = PublicUrl.parse(text)
    assert (found.origin, found.prefix) == (origin, prefix)


@pytest.mark.parametrize(
    "text",
    [
        "", "home.example.org", "ftp://a", "https://", "https://*.example.org", "https://a:99999",
        "https://u@a", "https://a/?token=x", "https://a/api", "https://a//b", "https://a/..",
    ],
)  # fmt: skip
def test_a_bad_public_url_is_refused(text):
    with pytest.raises(P2pfleetError, match="public address"):
        PublicUrl.parse(text)


def test_an_exposed_server_answers_to_addresses_and_its_own_names_only():
    access = Access("token", ["Garage", "garage.local"], any_address=True)

    assert all(map(access.knows_host, ["192.0.2.1:80", "[::1]", "[2001:db8::1]:80", "garage:80"]))
    assert not any(map(access.knows_host, ["attacker.example", "garage.attacker.example", ""]))


def test_only_a_json_post_changes_anything(owner):
    assert owner.get("/api/actions/pause").status_code in (404, 405)
    assert owner.post("/api/actions/pause", data={"node": "own"}).status_code == 403
    assert owner.post("/api/actions/pause", json={}).status_code == 503  # no node is running


@pytest.mark.parametrize(
    ("name", "body", "status"),
    [
        ("stop", {}, 404),
        ("submit", {}, 404),
        ("kill", {}, 400),
        ("drive", {}, 400),
        ("park", {}, 400),
        ("publish", {}, 400),
        ("invite", {"params": {"network": "00"}}, 400),
        ("invite", {"params": {"network": "00", "hours": 1e308}}, 400),
        ("remove", {"params": {"network": "00", "who": []}}, 400),
        ("pause", [], 400),
        ("pause", {"node": "9"}, 400),
        ("pause", {"params": {"method": "stop", "self": 1}}, 503),
        ("download", {"params": {"kind": "../x"}}, 400),
        ("pause", {"node": "x" * 2**18}, 413),
    ],
)
def test_a_bad_action_is_refused(owner, name, body, status):
    assert owner.post(f"/api/actions/{name}", json=body).status_code == status


def test_a_node_of_another_release_is_not_shown_as_having_no_jobs(tmp_path):
    with fake_node.serving(tmp_path) as node, serving(Fleet(tmp_path)) as served:
        node.answers["ping"] = lambda _: {"peer": fake_node.PEER, "pid": 1}
        node.answers |= {"machines": lambda _: [], "names": lambda _: {}}
        with httpx.Client(base_url=served.url.partition("/?")[0], trust_env=False) as client:
            client.headers[PAGE_HEADER] = served.token
            reply = client.get("/api/view", params={"page": "jobs"}, timeout=60)
    assert "Restart the node" in reply.json()["error"]["advice"]


def test_no_file_outside_the_static_folder_is_served(owner):
    assert owner.get("/%2e%2e/app.py").status_code == 404


def test_the_page_names_no_other_host():
    texts = [path.read_text() for path in STATIC.iterdir()]

    assert len(texts) > 5
    assert all("http" not in text.replace("http://www.w3.org/2000/svg", "") for text in texts)


def test_a_port_in_use_and_a_weak_token_are_explained(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with (
            pytest.raises(P2pfleetError, match=f"port {port}"),
            serving(Fleet(tmp_path), port=port),
        ):
            pass
    monkeypatch.setenv(TOKEN_VARIABLE, "short")
    with pytest.raises(P2pfleetError, match="16 to 256"), serving(Fleet(tmp_path)):
        pass
    monkeypatch.setenv(TOKEN_VARIABLE, "0123456789abcdef")
    with serving(Fleet(tmp_path)) as found:
        assert found.url.endswith("?token=0123456789abcdef")


def test_the_manual_lists_every_metric():
    manual = (Path(__file__).parents[2] / "docs" / "reference" / "dashboard.md").read_text()

    assert set(re.findall(r"`p2pfleet_(\w+)`", manual)) == METRICS.keys()


def test_the_server_ends_with_its_block(tmp_path):
    before = set(threading.enumerate())
    with serving(Fleet(tmp_path)):
        (thread,) = (one for one in set(threading.enumerate()) - before if one.name == "dashboard")
    thread.join(60)
    assert not thread.is_alive()
