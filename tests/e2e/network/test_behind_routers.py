"""Nodes that nobody can dial: through a relay, through holes in their routers, and in a job."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.resources import resource_path
from p2pfleet.testnet.netns import Internet
from p2pfleet.testnet.netns.link_conditions import CLEAR, LinkConditions
from tests.e2e.hosts import Tag, wants_hosts
from tests.e2e.local import NodeProcess, finished
from tests.support.e2e.nodes import Place, own_id, peers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]

DIGITS = resource_path("testnet", "jobs", "digits")
CIRCUIT = "/p2p-circuit/"


class Routers(Place):
    """One node that everybody can dial, and nodes behind a router each."""

    def open(self, *behind: str, public: str = "bootstrap", link: LinkConditions = CLEAR) -> None:
        """Start them; ``behind`` are names that begin with the kind of the router."""
        self.public = self.node(self.internet.host("public", link), public)
        self.public.start()
        self.write(*self.public.client.call("status")["addresses"][:1])
        self.hidden = {}
        for name in behind:
            kind = "cone" if name.startswith("cone") else "symmetric"
            router = self.internet.router(f"router-{name}", kind)  # type: ignore[arg-type]
            self.hidden[name] = self.node(self.internet.host(name, behind=router))
        with ThreadPoolExecutor() as threads:
            list(threads.map(NodeProcess.start, self.hidden.values()))
        self.ids = {name: own_id(one) for name, one in self.hidden.items()}

    def way(self, one: str, other: str) -> str:
        """How the first sees the second: ``direct``, ``relayed`` or empty."""
        address = peers(self.hidden[one]).get(self.ids[other], "")
        return "" if not address else "relayed" if CIRCUIT in address else "direct"

    def submit(self, node: NodeProcess, quorum: int) -> dict[str, object]:
        """A job of this node, once it is over."""
        job = node.client.call(
            "submit", name="digits", model=str(DIGITS / "digits.onnx"),
            inputs=[str(DIGITS / "digits.npz")], split="0:200", quorum=quorum,
        )["job"]  # fmt: skip
        return finished(node.client, str(job))


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Routers]:
    tag = Tag(monkeypatch)
    with Internet(seed=8) as internet, ExitStack() as stack:
        yield Routers(tmp_path, internet, stack)
    assert not tag.in_hosts()


@pytest.mark.long
def test_two_behind_symmetric_routers_do_a_job_through_a_relay(place: Routers) -> None:
    place.open("symmetric-1", "symmetric-2")
    one, other = place.hidden.values()
    since = time.monotonic()
    wait_until("they are connected", lambda: place.way("symmetric-1", "symmetric-2"))
    print(f"connected through a relay after {time.monotonic() - since:.1f} s")
    before = place.internet.hosts["public"].traffic().sent_bytes
    done = place.submit(one, quorum=1)  # its own vote does not count
    assert (done["settled"], done["failed"]) == (9, 0)
    assert other.client.call("status")["executed"] == 9
    # The model and the inputs have passed the relay.
    assert place.internet.hosts["public"].traffic().sent_bytes - before > 50_000
    assert place.way("symmetric-1", "symmetric-2") == "relayed"


@pytest.mark.long
def test_machines_of_one_owner_behind_routers_tell_each_other_how_they_do(place: Routers) -> None:
    place.open("symmetric-car", "symmetric-home")
    car, home = place.hidden.values()
    car.client.call("machine_add", name="home", peer=place.ids["symmetric-home"])
    home.client.call("machine_add", name="car", peer=place.ids["symmetric-car"])
    since = time.monotonic()
    wait_until("home sees the car", lambda: home.client.call("machines")[1]["state"] == "here")
    print(f"seen through a relay after {time.monotonic() - since:.1f} s")
    assert home.client.call("machines")[1]["report"]["software"].startswith("p2pfleet/")
    assert place.way("symmetric-home", "symmetric-car") == "relayed"


@pytest.mark.long
def test_who_reaches_whom_behind_which_routers_and_all_of_them_do_a_job(place: Routers) -> None:
    names = ["cone-1", "cone-2", "symmetric-1", "symmetric-2"]
    place.open(*names)
    pairs = list(itertools.combinations(names, 2))
    holes = [pair for pair in pairs if all(one.startswith("cone") for one in pair)]
    wait_until("all are connected", lambda: all(place.way(*pair) for pair in pairs))
    wait_until("holes are punched", lambda: all(place.way(*pair) == "direct" for pair in holes))
    for pair in pairs:
        print(f"{pair[0]:12} {pair[1]:12} {place.way(*pair)}")
        assert place.way(*pair) == ("direct" if pair in holes else "relayed")
    done = place.submit(place.hidden["symmetric-1"], quorum=3)
    assert (done["settled"], done["failed"]) == (9, 0)


@pytest.mark.long
def test_a_job_of_a_public_publisher_with_half_of_the_volunteers_behind_symmetric_routers(
    place: Routers,
) -> None:
    open_hosts = [place.internet.host(f"open-{number}") for number in range(2)]
    place.open("symmetric-1", "symmetric-2")
    open_nodes = [place.node(host) for host in open_hosts]
    publisher = place.node(place.internet.host("paula"), "publisher")
    with ThreadPoolExecutor() as threads:
        list(threads.map(NodeProcess.start, [*open_nodes, publisher]))
    wait_until("the volunteers are there", lambda: len(peers(publisher)) >= 5)
    done = place.submit(publisher, quorum=4)
    assert (done["settled"], done["failed"]) == (9, 0)
    for node in place.hidden.values():
        assert node.client.call("status")["executed"] == 9


@pytest.mark.long
def test_volunteers_behind_symmetric_routers_use_a_reachable_member_before_the_publisher(
    place: Routers, tmp_path: Path
) -> None:
    words, units = 37_632, 80
    random = np.random.default_rng(0).integers
    np.save(tmp_path / "x.npy", random(-(2**31), 2**31, (units, words), np.int32))
    weights = numpy_helper.from_array(random(-(2**31), 2**31, (128, words), np.int32), "w")
    graph = helper.make_graph(
        [helper.make_node("Max", ["x", "w"], ["m"]), helper.make_node("ReduceMin", ["m"], ["y"])],
        "heavy",
        [helper.make_tensor_value_info("x", TensorProto.INT32, [1, words])],
        [helper.make_tensor_value_info("y", TensorProto.INT32, [1, 1])],
        [weights],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    (tmp_path / "m.onnx").write_bytes(model.SerializeToString())
    names = [f"symmetric-{number}" for number in range(4)]
    place.open(*names, public="publisher", link=LinkConditions(bandwidth_mbit=20))
    pairs = list(itertools.permutations(names, 2))
    wait_until("all are connected", lambda: all(place.way(*pair) for pair in pairs))
    member = place.node(place.internet.host("member"))
    member.start()
    member_id = own_id(member)
    wait_until("all know it", lambda: all(member_id in peers(one) for one in place.hidden.values()))

    before = place.internet.hosts["public"].traffic().sent_bytes
    job = place.public.client.call(
        "submit", name="heavy", model=str(tmp_path / "m.onnx"), inputs=[str(tmp_path / "x.npy")],
        split="0:1", own_cores=0,
    )["job"]  # fmt: skip
    assert finished(place.public.client, str(job))["settled"] == units
    sent = place.internet.hosts["public"].traffic().sent_bytes - before
    copies = sent / ((128 + units) * 4 * words)
    print(f"{copies:.2f} copies of model and inputs left the publisher")
    assert sum(one.client.call("status")["executed"] for one in place.hidden.values()) > 0
    assert copies < 2

    def relays() -> set[str]:
        ways = (peers(place.hidden[one]).get(place.ids[other], "") for one, other in pairs)
        return {way.partition(CIRCUIT)[0].rpartition("/")[2] for way in ways}

    # Without a project, a relay counts as a publisher only while it has an open job.
    place.public.client.call(
        "submit", name="lacks voters", model=str(DIGITS / "digits.onnx"),
        inputs=[str(DIGITS / "digits.npz")], split="0:200", quorum=7, own_cores=0,
    )  # fmt: skip
    wait_until("only the member relays", lambda: relays() == {member_id})
