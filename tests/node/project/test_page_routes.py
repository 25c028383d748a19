"""Test the choice of pages that a node dials, and the rule for private addresses."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import trio

from p2pfleet.adapters.network import NetworkConfig
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.hosts import Host
from p2pfleet.doctor import network
from p2pfleet.doctor.finding import CheckContext
from p2pfleet.node.project.description import PROJECT_FILE, pins
from p2pfleet.node.project.description.page_routes import page_routes, stored_page_routes
from p2pfleet.node.project.web.places import with_places
from p2pfleet.ports.network import PageRoute
from tests.adapters.network.harness import identity
from tests.support.browser.pages import page_of
from tests.support.browser.public_page import OWNER, describe

HOST, ME = identity(0)[0], identity(1)[0]
PAGE, OTHER = "https://example.org/birds", "http://192.168.1.5:8742"


def test_each_host_is_dialled_at_its_page_and_the_owner_at_any_other(tmp_path: Path) -> None:
    ways = [f"{one}/tcp/4741/p2p/{peer_text(HOST)}" for one in ("/ip4/10.0.0.1", "/dns/a.org")]
    project = describe(tmp_path, addresses=(*ways, Host(HOST, PAGE).entry))
    assert page_routes(tmp_path, project, ME) == (
        PageRoute(HOST, PAGE, False, "/dns/a.org/tcp/4741"),
    )
    describe(tmp_path, addresses=(Host(HOST, OTHER).entry,))
    assert stored_page_routes(tmp_path) == (PageRoute(HOST, OTHER), PageRoute(OWNER.peer, PAGE))
    (tmp_path / PROJECT_FILE).write_text("damaged")
    assert stored_page_routes(tmp_path) == ()


def test_an_open_projects_owner_takes_a_room_and_its_volunteers_do_not(tmp_path: Path) -> None:
    network = describe(tmp_path).network
    config = SimpleNamespace(data_dir=tmp_path, slots=1, places=None, network=network)
    sized = [with_places(NetworkConfig(), config, me) for me in (OWNER.peer, ME)]
    assert [(one.max_peers, one.max_peers_per_address) for one in sized] == [(128, 64), (50, 8)]


def test_only_a_server_that_the_user_has_named_may_be_private(tmp_path: Path) -> None:
    def trusted(folder: Path, me: bytes = ME, closed: bool = False) -> list[str]:
        folder.mkdir(exist_ok=True)
        project = describe(folder, closed, addresses=(Host(HOST, OTHER).entry,))
        return [one.url for one in page_routes(folder, project, me) if one.trusted]

    assert trusted(tmp_path) == []
    assert trusted(tmp_path / "closed", closed=True) == [PAGE]
    assert trusted(tmp_path, OWNER.peer) == [OTHER, PAGE]
    pins(tmp_path).save(("192.168.1.5:8742/birds",))
    assert trusted(tmp_path) == [OTHER]


def test_doctor_names_the_page_in_use_and_gives_no_advice_on_routers(tmp_path: Path) -> None:
    status = {
        "network": {"id": "a", "outside": ""}, "peers": 2, "reachable": None,
        "project_notices": [],
        "addresses": ["/dns/a.org/tcp/4741/p2p/A/p2p-circuit/p2p/B"],
        "projects": [
            {"network": "a", "through_pages": [PAGE]}, {"network": "b", "through_pages": [OTHER]},
        ],
    }  # fmt: skip
    context = CheckContext(tmp_path, status=status)
    assert network.peers(context).seen.endswith(f"page {PAGE}")
    found = network.reachability(context)
    assert (found.level, "through a relay" in found.seen, found.advice) == ("ok", True, "")


def test_doctor_says_why_no_node_answers_through_the_page(tmp_path: Path) -> None:
    describe(tmp_path)
    with page_of(tmp_path) as (host, port):
        describe(tmp_path, page=(url := f"http://{host}:{port}"))
        assert "private" in trio.run(network.dial_pages, CheckContext(tmp_path), False)[url]
        pins(tmp_path).save((f"{host}:{port}",))
        assert "HTTP 503" in trio.run(network.dial_pages, CheckContext(tmp_path), False)[url]
