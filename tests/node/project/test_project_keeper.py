"""The owner's addresses in its description, the project's files, and volunteers' names."""

from __future__ import annotations

import itertools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet import __version__
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.required import FLOOR, Required, is_newer, required_in
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.wire.messages import Offer
from p2pfleet.node.project.description import (
    files,
    keep_project,
    read_project,
    sign_project,
)
from p2pfleet.node.project.description.release import release_in, with_release
from p2pfleet.node.project.owner import names
from p2pfleet.node.project.web.project_keeper import LOST_S, moved
from p2pfleet.publishing.node.project_terms import check_listed, project_warnings
from tests.core.bench import Bench
from tests.core.samples import ALICE, BOB, CAPABILITY, OWNER, PAULA, description, manifest
from tests.support.node.project import (
    LAN,
    LOCAL,
    MOVED,
    PARAMETERS,
    PUBLIC,
    SIGNER,
    keeper_of,
    signed,
)


def test_the_description_follows_the_owners_addresses(tmp_path: Path) -> None:
    known, hosts = signed(tmp_path, LAN, "/dnsaddr/a.org").description, {"192.168.1.5"}
    assert moved(known, [LAN, LOCAL], [LAN, LOCAL], hosts) == {}
    assert moved(known, [LAN, PUBLIC], [PUBLIC], hosts) == {"addresses": (PUBLIC, "/dnsaddr/a.org")}
    assert moved(known, [LAN, LOCAL], [LOCAL], hosts) == {}  # nothing better to tell
    assert moved(known, [MOVED, LOCAL], [MOVED, LOCAL], hosts) == {
        "addresses": (MOVED, "/dnsaddr/a.org"),
        "page": "http://192.168.1.9:8742",
    }
    elsewhere = signed(tmp_path, LAN, page="http://192.168.1.77").description
    assert "page" not in moved(elsewhere, [MOVED], [MOVED], hosts)


@pytest.mark.parametrize(("before", "after", "wait_s"), [(LAN, PUBLIC, 5), (PUBLIC, LAN, LOST_S)])
def test_a_public_address_is_given_up_slowly(
    tmp_path: Path, before: str, after: str, wait_s: float
) -> None:
    signed(tmp_path, before)

    async def main() -> None:
        keeper, _ = keeper_of(tmp_path, SIGNER, after)
        await keeper.reload()
        for seconds, expected in ((0, before), (wait_s * 0.4, before), (wait_s * 0.6, after)):
            clock.jump(seconds)
            await keeper.save(follow=True)
            assert keeper.project == read_project(tmp_path)
            assert keeper.project is not None
            assert (keeper.project.addresses, keeper.project.release) == ((expected,), __version__)

    trio.run(main, clock=(clock := trio.testing.MockClock()))


def test_an_upgraded_owner_signs_its_release_once(tmp_path: Path, monkeypatch: Any) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(files, "__version__", "0.3.9")
        before = signed(tmp_path, LAN, "/dnsaddr/a.org")

    async def main() -> None:
        keeper, _ = keeper_of(tmp_path, SIGNER, LAN)
        await keeper.reload()
        for _ in range(6):
            await keeper.save(follow=True)
            clock.jump(5)

    trio.run(main, clock=(clock := trio.testing.MockClock()))
    after = read_project(tmp_path)
    assert after is not None
    assert (before.release, after.release) == ("0.3.9", __version__)
    assert after.addresses == before.addresses == (LAN, "/dnsaddr/a.org")
    assert after.description.sequence == before.description.sequence + 1


@pytest.mark.parametrize(
    ("required", "stated"),
    [
        (Required(), FLOOR),
        (Required("", "1.40", "A hole"), Required(FLOOR.release, "1.40", "A hole")),
        (Required("9.0.0", "", "A hole"), Required("9.0.0", "", "A hole")),
    ],
)
def test_each_description_stops_the_releases_that_take_no_part(required, stated) -> None:
    entries = with_release([LAN], "1.0.0", required)
    assert entries == (LAN, *stated.entries, "/p2pfleet/1.0.0")
    assert required_in(entries) == required


def test_the_release_takes_no_address_away(tmp_path: Path) -> None:
    full = tuple(f"/dnsaddr/a{number}.org" for number in range(16))
    assert (signed(tmp_path, *full).addresses, signed(tmp_path, *full).release) == (full, "")
    project = signed(tmp_path, LAN)
    assert project.network.bootstrap == (LAN,)
    assert (project.view()["addresses"], project.view()["release"]) == ([LAN], __version__)


def test_releases_are_ordered_and_other_text_is_none() -> None:
    order = ["0.3.0", "0.4.0.dev0", "0.4.0.dev1", "0.4.0a1", "0.4.0rc1", "0.4.0", "0.10.0", "1.0.0"]
    for one, other in itertools.product(order, order):
        assert is_newer(one, other) == (order.index(one) > order.index(other))
    assert release_in(["/p2pfleet/9.0.0;run-this", "/p2pfleet/", "9.0.0"]) == ""
    assert not is_newer("", "0.3.0")


def test_an_older_description_never_replaces_the_file(tmp_path: Path) -> None:
    old, new = signed(tmp_path, LAN), signed(tmp_path, MOVED)
    keep_project(tmp_path, old)
    assert read_project(tmp_path) == new


def test_names_are_bounded_and_kept_for_those_who_earned_credit(
    tmp_path: Path, monkeypatch: Any
) -> None:
    async def opened() -> names.Names:
        found = names.Names(tmp_path, lambda peer: peer in (ALICE, PAULA), lambda peer: peer == BOB)
        await found.load()
        return found

    async def main() -> None:
        book = await opened()
        book.take(ALICE, "Ann")
        book.take(BOB, "Bob")
        await book.save()
        for number in range(10):
            book.take(PeerId(bytes([number]) * 32), "stranger")
        assert sorted(book.view().values()) == ["Ann", "Bob", "stranger", "stranger"]
        assert (await opened()).view() == {peer_text(ALICE): "Ann"}
        book.take(PAULA, "Paula")
        await book.save()
        assert (await opened()).view() == {peer_text(PAULA): "Paula"}
        book.take(PAULA, "")
        await book.save()
        assert (await opened()).view() == {}

    monkeypatch.setattr(names, "HEARD_MAX", 3)
    monkeypatch.setattr(names, "KEPT_MAX", 1)
    trio.run(main)


def test_a_node_that_is_not_listed_may_submit_only_if_a_volunteer_welcomes_it() -> None:
    bench = Bench(ALICE, consent=Consent(CAPABILITY, owner=OWNER, description=description(PAULA)))
    driver: Any = SimpleNamespace(node=bench.node)
    bench.meet(BOB)
    bench.tell(ev.OfferReceived(BOB, Offer(manifest().limits, (), False)))
    with pytest.raises(P2pfleetError, match=f"project update --publisher {peer_text(ALICE)}"):
        trio.run(check_listed, driver, 0)
    bench.tell(ev.OfferReceived(BOB, Offer(manifest().limits, (), True)))
    trio.run(check_listed, driver, 0)


def test_a_job_beyond_what_the_project_asks_for_gets_a_warning(tmp_path: Path) -> None:
    job = manifest(publisher=SIGNER.peer)
    memory_mb = job.limits.memory_bytes // 2**20

    def warned(**asks: int) -> str:
        project = sign_project(tmp_path, PARAMETERS, SIGNER, 1, name="a", page="http://a", **asks)
        return " ".join(project_warnings(project.description, job, 7 * 2**20 - job.model_bytes))

    assert warned() == warned(download_mb=7, memory_mb=memory_mb) == ""
    both = warned(download_mb=6, memory_mb=memory_mb - 1)
    assert "project update --download-mb 7" in both
    assert f"project update --memory-mb {memory_mb}" in both
