"""A running node reads its project's page: what it takes, how often it asks, and what it says."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.node.project.description import (
    Project,
    files,
    keep_project,
    page_fetch,
    pins,
    sign_project,
)
from p2pfleet.node.project.owner.hosts import Server
from p2pfleet.node.project.owner.key_changes import replaced
from p2pfleet.node.project.web import page_watch
from p2pfleet.node.project.web.page_watch import PageWatch
from p2pfleet.runtime.crypto.signing import Signer
from tests.core.samples import ALICE, BOB
from tests.support.cli.projects import Site, reply, serving, site
from tests.support.node.project import LAN, MOVED, PARAMETERS, SIGNER, keeper_of, signed

__all__ = ["site"]
MEMBER, OTHER = Signer(b"m" * 32), Signer(b"o" * 32)


class Watching:
    """The node of ``me``, which holds ``project`` and has joined by the pages ``joined``."""

    def __init__(self, folder: Path, project: Project, *joined: str, me: Signer = MEMBER) -> None:
        folder.mkdir(exist_ok=True)
        keep_project(folder, project)
        pins(folder).save(tuple(one.partition("://")[2] for one in joined))
        self.keeper, driver = keeper_of(folder, me, MOVED)
        self.peers, self.traffic = driver.node.peers, SimpleNamespace(offline=False)
        self.foreign = driver.node.membership.foreign = {}
        self.traffic.may_connect = lambda: not self.traffic.offline
        self.watch = PageWatch(folder, self.keeper, driver, self.traffic)  # type: ignore[arg-type]
        trio.run(self.keeper.reload)

    def read(self) -> Project | None:
        """Read the pages once, and return what the node holds then."""
        assert self.keeper.project is not None
        trio.run(self.watch.read, self.keeper.project)
        return self.keeper.project

    def run(self, script: Callable[[], Any]) -> None:
        """Run ``script`` beside the watch, on a clock that skips the waits."""

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.watch.run)
                await script()
                nursery.cancel_scope.cancel()

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))

    def said(self) -> dict[str, str]:
        return {one["kind"]: f"{one['text']} {one['remedy']}" for one in self.watch.notices()}


@pytest.fixture
def page(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Every page, without sockets or threads: it ``serves`` projects, and is ``asked`` at times."""
    found = SimpleNamespace(serves=[], asked=[])

    async def fetch_offers(*_: Any) -> list[Project]:
        found.asked.append(trio.current_time())
        return list(found.serves)

    async def run_sync(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    monkeypatch.setattr(page_watch, "fetch_offers", fetch_offers)
    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
    return found


def test_only_a_newer_description_by_the_owner_is_taken(site: Site, tmp_path: Path) -> None:
    older, held, newer = (signed(tmp_path, one, page=site.url) for one in (MOVED, LAN, MOVED))
    member = Watching(tmp_path / "member", held, site.url)
    (tmp_path / "other").mkdir()
    theirs = NetworkParameters("birds", owner=OTHER.peer)
    foreign = sign_project(tmp_path / "other", theirs, OTHER, 9, name="a", page=site.url)
    signed_by_another = files.sign_description(
        PARAMETERS, OTHER, 9, {"name": "a", "page": site.url}
    )
    for body, ours in (
        (older.document, [older]),
        (foreign.document, []),
        (Project(PARAMETERS, signed_by_another).document, []),
        (newer.document.replace(b"192.168.1.9", b"192.168.1.8"), []),
        (newer.document + b" " * 2**16, []),
        (b"<html>", []),
    ):
        site.body = body
        assert trio.run(member.watch.read, held) == ours
        assert member.keeper.project == held
    site.body = newer.document
    assert member.read() == newer


def test_a_new_key_is_taken_from_the_page(site: Site, tmp_path: Path) -> None:
    held = signed(tmp_path, LAN, page=site.url)
    after = replaced(held, SIGNER, OTHER, 5)
    bodies = {"/keys.json": after.document, "/project.json": held.document}
    site.answer = lambda request: reply(request, bodies[request.path])
    assert Watching(tmp_path / "member", held, site.url).read() == after


def test_a_page_that_hangs_ends_and_delays_no_other(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, newer = (signed(tmp_path, one, page=site.url) for one in (LAN, MOVED))
    site.body, over = newer.document, threading.Event()
    with serving(tmp_path) as slow:
        slow.answer = lambda _: over.wait()
        member = Watching(tmp_path / "member", held, slow.url, site.url)

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(member.watch.read, held)
                while member.keeper.project != newer:  # the clock stands still
                    await trio.testing.wait_all_tasks_blocked(0.01)
                clock.rate = 100

        trio.run(main, clock=(clock := trio.testing.MockClock()))
        over.set()


@pytest.mark.parametrize("named_by", ["description", "redirect"])
@pytest.mark.parametrize("public", [False, True])
def test_a_server_that_the_user_did_not_name_must_be_public(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named_by: str, public: bool
) -> None:
    async def yes(_: str) -> bool:
        return True

    if public:
        monkeypatch.setattr(page_watch, "is_public", yes)
    with serving(tmp_path) as other:
        named = other.url if named_by == "description" else site.url
        held, newer = (signed(tmp_path, one, page=named) for one in (LAN, MOVED))
        asked = []
        other.answer = lambda request: asked.append(reply(request, newer.document))  # type: ignore[func-returns-value]
        site.answer = lambda request: reply(request, status=301, Location=other.url + request.path)
        joined = [site.url] * (named_by == "redirect")
        found = Watching(tmp_path / "member", held, *joined).read()
    assert (found, bool(asked)) == (newer if public else held, public)


def test_a_redirect_within_the_server_is_followed(site: Site, tmp_path: Path) -> None:
    held, newer = (signed(tmp_path, one, page=site.url) for one in (LAN, MOVED))
    site.answer = lambda request: (
        reply(request, newer.document)
        if request.path == "/new/project.json"
        else reply(request, status=302, Location=f"/new{request.path}")  # keys.json: for ever
    )
    assert Watching(tmp_path / "member", held, site.url).read() == newer


def test_which_hosts_are_public() -> None:
    """Only numbers are looked up, and nothing is sent."""
    hosts = ["11.0.0.1", "127.0.0.1", "10.0.0.1", "100.64.0.1", "[::1]", "[::ffff:10.0.0.1]"]
    found = [one for one in hosts if trio.run(page_fetch.is_public, f"http://{one}/a")]
    assert found == ["11.0.0.1"]


@pytest.mark.parametrize(
    ("peers", "longest_s"), [((), 60), ((ALICE, BOB), 180), ((SIGNER.peer,), 3600)]
)
def test_the_rate_is_modest_and_has_jitter(
    page: Any, tmp_path: Path, peers: Any, longest_s: int
) -> None:
    member = Watching(tmp_path, signed(tmp_path, LAN))
    member.peers += peers
    member.run(partial(trio.sleep, 12 * longest_s))
    gaps = [later - one for one, later in pairwise(page.asked)]
    assert page.asked[0] == 0
    assert min(gaps) >= 2.5
    assert len(gaps) < 40
    assert all(longest_s / 2 <= one <= longest_s + 5 for one in gaps[-8:])
    assert len(set(gaps[-8:])) > 1
    assert page_watch.interval_s(2 * 86_400, 0) == 600


def test_a_running_member_asks_when_it_loses_the_owner_but_not_while_offline(
    page: Any, tmp_path: Path
) -> None:
    member = Watching(tmp_path, signed(tmp_path, LAN))
    member.peers.append(SIGNER.peer)

    async def script() -> None:
        await trio.sleep(600)
        member.traffic.offline = True
        member.peers.clear()
        await trio.sleep(600)
        assert (len(page.asked), member.said()) == (1, {})
        member.traffic.offline = False
        await trio.sleep(6)
        assert len(page.asked) >= 2

    member.run(script)


def test_a_lost_member_is_told_the_remedy(page: Any, tmp_path: Path) -> None:
    held = sign_project(tmp_path, PARAMETERS, SIGNER, 1, name="a", page="http://a", contact="b@c")
    member = Watching(tmp_path, held)

    async def script() -> None:
        await trio.sleep(10)
        assert member.said() == {}
        for peers in ([], [ALICE]):  # she is stranded too
            member.peers[:] = peers
            await trio.sleep(130)
            assert f"p2pfleet join LINK --data-dir {tmp_path}" in member.said()["lost"]
        page.serves, member.peers[:] = [held], []
        await trio.sleep(130)
        assert "tell its owner (b@c)" in member.said()["lost"]
        member.foreign[SIGNER.peer] = 1
        assert member.said() == {}, "the owner is too old, which another notice says"
        member.foreign.clear()
        member.peers.append(SIGNER.peer)
        assert member.said() == {}

    member.run(script)


@pytest.mark.parametrize(("release", "told"), [("99.0.0", True), ("0.3.0", False), (None, False)])
def test_a_member_with_an_older_release_is_told_how_to_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str | None, told: bool
) -> None:
    monkeypatch.setattr(files, "__version__", release or page_watch.__version__)
    said = Watching(tmp_path, signed(tmp_path, LAN)).said()
    assert list(said) == ["release"] * told
    assert all("99.0.0" in one and "p2pfleet upgrade" in one for one in said.values())


def test_the_owner_is_told_to_export_until_the_page_is_current(page: Any, tmp_path: Path) -> None:
    page.serves = [signed(tmp_path, LAN, page="https://a.org")]
    owner = Watching(tmp_path, page.serves[0], me=SIGNER)

    async def script() -> None:
        await trio.sleep(100)
        assert (len(page.asked), owner.said()) == (1, {})
        for _ in range(2):
            await owner.keeper.save(follow=True)
            await trio.sleep(5)
        await trio.sleep(60)
        assert list(owner.said()) == ["export"]
        page.serves = [owner.keeper.project]
        await trio.sleep(65)
        assert owner.said() == {}

    owner.run(script)


def test_the_owner_is_told_that_its_link_has_changed(page: Any, tmp_path: Path) -> None:
    owner = Watching(tmp_path, signed(tmp_path, LAN), me=SIGNER)

    async def script() -> None:
        for _ in range(2):
            assert owner.said() == {}
            await owner.keeper.save(follow=True)
            await trio.sleep(60)
        assert list(owner.said()) == ["link"]
        assert "http://192.168.1.9:8742#" in owner.said()["link"]

    owner.run(script)


HOSTED = Server("https://a.org", 4741)


@pytest.mark.parametrize(("me", "peers"), [(MEMBER, [OTHER.peer]), (OTHER, [])])
def test_with_a_host_a_sleeping_owner_is_no_trouble(page, tmp_path, me, peers) -> None:
    held = signed(tmp_path, *HOSTED.entries(OTHER.peer), page=HOSTED.page)
    node = Watching(tmp_path, held, me=me)
    node.peers += peers
    node.run(partial(trio.sleep, 1500))
    assert (len(page.asked), node.said()) == (1, {})


def test_the_owner_is_told_of_a_host_that_lacks_its_description(page, tmp_path) -> None:
    older, held = (signed(tmp_path, *HOSTED.entries(OTHER.peer), page=HOSTED.page) for _ in "ab")
    owner = Watching(tmp_path, held, me=SIGNER)

    async def script() -> None:
        await trio.sleep(100)
        assert owner.said() == {}, "the owner may be offline"
        owner.peers.append(OTHER.peer)
        for page.serves, words in (([], "does not serve"), ([older], "older description")):
            await trio.sleep(100)
            assert (list(owner.said()), words in owner.said()["host"]) == (["host"], True)
        page.serves = [held]
        await trio.sleep(100)
        assert owner.said() == {}

    owner.run(script)
