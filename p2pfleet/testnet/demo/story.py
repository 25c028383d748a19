"""The demo's machines and mishaps. Each line of its story reports what a node has answered."""

import itertools
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pfleet.evidence.row_text import counted
from p2pfleet.local.cars import car_view
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.testnet_file import NodeRecord, choose_roles
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB
from p2pfleet.ports.replies.peers import PEERS, REPUTATION

QUORUM: Final = 2
CARS: Final = ("Car in the garage", "Car on the driveway")
LAPTOPS: Final = ("Office laptop", "Kitchen laptop", "Basement laptop")
UNIT_S: Final = 0.03
"""Each unit takes this much longer, so that the job outlasts a car's departure."""
LEAVING_UNIT_S: Final = 0.1
"""The car that will leave is slower still, so that it is in the middle of a unit when it does."""
UNITS_BEFORE_LEAVING: Final = 2


class Cast(NamedTuple):
    """The volunteers' names by number, and the numbers of those that meet a mishap, if any."""

    names: tuple[str, ...]
    cars: int
    killed: int | None
    leaving: int | None


def cast_of(nodes: int, liars: int) -> Cast:
    """Choose the machines. A mishap happens only if a quorum of honest nodes remains after it."""
    honest = nodes - liars
    cars = min(len(CARS), honest - 1)
    _, driving = choose_roles(nodes, liars, cars, ())
    car_names = iter(CARS)
    numbered = (f"Laptop {number}" for number in itertools.count(len(LAPTOPS) + 1))
    laptop_names = itertools.chain(LAPTOPS, numbered)
    names = (next(car_names if one in driving else laptop_names) for one in range(nodes))
    return Cast(
        tuple(names),
        cars,
        killed=0 if honest > QUORUM else None,
        leaving=max(driving) if honest > QUORUM + 1 else None,
    )


class Story:
    """Brings about the mishaps of ``cast``, and tells what happens through ``say``.

    Attributes:
        events: The kind and the text of each line so far.
    """

    def __init__(self, network: LocalNetwork, cast: Cast, say: Callable[[str], None]) -> None:
        self._network, self._cast, self._say = network, cast, say
        self._leaving = cast.leaving
        self._caught: set[str] = set()
        self.events: list[dict[str, str]] = []

    def tell(self, kind: str, text: str) -> None:
        """Add a line."""
        self.events.append({"event": kind, "text": text})
        self._say(text)

    @property
    def _volunteers(self) -> list[NodeRecord]:
        return [node for node in self._network.nodes if not node.publisher]

    def meet(self) -> None:
        """Tell how the volunteers found each other, and kill the one that introduced them."""
        nodes, cars = self._volunteers, self._cast.cars
        answers = [self._network.ask(node.number, PEERS.name) for node in nodes]
        by_dht = {
            frozenset((node.peer, seen["peer"]))
            for node, answer in zip(nodes, answers, strict=True)
            for seen in PEERS.decode(answer or [])
            if seen.get("found_by") == "dht"
        }
        self.tell(
            "found",
            f"{counted(cars, 'car')} and {counted(len(nodes) - cars, 'laptop')} found each other "
            f"from one address. The DHT led to {counted(len(by_dht), 'connection')}.",
        )
        if self._cast.killed is not None:
            self._network.kill(self._cast.killed)
            first = nodes[self._cast.killed]
            self.tell("killed", f"{first.label}, which had that address, was killed.")

    def end(self, results: int) -> None:
        """Tell that so many results have passed every check."""
        self.tell("right", f"All {results} results are right: they equal plain ONNX Runtime's.")

    async def watch(self, link: Link, job: str) -> None:
        """Move the story on while the job runs."""
        if self._leaving is not None:
            await self._see_off(self._leaving, link, job)
        await self._tell_liars(link)

    async def _see_off(self, number: int, link: Link, job: str) -> None:
        """Order the car to drive in the middle of its work, and tell when it has stopped."""
        import trio

        if (status := await trio.to_thread.run_sync(self._network.status, number)) is None:
            return
        if (car := car_view(status)) and car["place"] == "driving" and status["paused"]:
            self._leaving = None
            view = await JOB.call(link, job=job)
            if view["settled"] + view["certified"] < view["units"]:
                self.tell(
                    "drove_off",
                    f"{self._cast.names[number]} drove off in mid-job and stopped computing, "
                    f"after {counted(status['executed'], 'unit')}.",
                )
        elif status["executed"] >= UNITS_BEFORE_LEAVING and any(
            one["claimed"] for one in status["works_on"]
        ):
            self._network.drive(number)

    async def _tell_liars(self, link: Link) -> None:
        names = {node.peer: node.label for node in self._volunteers}
        for record in await REPUTATION.call(link):
            peer = record["peer"]
            if record["contradicted"] and peer in names and peer not in self._caught:
                self._caught.add(peer)
                self.tell(
                    "caught",
                    f"{names[peer]} signed a wrong result and was caught. Its reputation fell to "
                    f"{record['score']:.2f}.",
                )
