"""Measure the work that the cars' departures wasted, and check that the cars did the job."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from p2pfleet.runtime.power.execution_log import LoggedExecution
from p2pfleet.testnet.scenarios.commutes import Trip
from p2pfleet.testnet.scenarios.condition import Condition

Logs = Mapping[int, Sequence[LoggedExecution]]
"""The executions of each car, by node number."""
Signers = Mapping[int, Collection[int]]
"""The numbers of the nodes whose votes are in each unit's final certificate."""

KINDS = {
    "needed": "needed: each unit's first finished ones, up to the quorum",
    "killed": "wasted: killed in mid-unit by a departure",
    "missed": "wasted: surplus, by a car that was away when another finished the unit",
    "repeated": "wasted: surplus, while a car that had finished the unit was away",
    "other": "surplus or stopped for another reason",
}
"""An execution is of the first kind that fits. A surplus one began after all the needed ones."""
WASTED = ("killed", "missed", "repeated")


class Work(msgspec.Struct, frozen=True):
    """Executions, and the wall time for which sandboxes had them."""

    executions: int
    seconds: float

    @classmethod
    def of(cls, executions: Sequence[LoggedExecution]) -> Work:
        return cls(len(executions), round(sum(one.ended_s - one.began_s for one in executions), 2))


def classify(logs: Logs, trips: Sequence[Trip], quorum: int) -> dict[str, list[LoggedExecution]]:
    """Sort the executions into the :data:`KINDS`, in the order of their starts."""
    found: dict[str, list[LoggedExecution]] = {kind: [] for kind in KINDS}
    finished: dict[int, list[tuple[int, float]]] = defaultdict(list)

    def is_away(car: int, at_s: float) -> bool:
        return any(trip.car == car and trip.covers(at_s) for trip in trips)

    everything = [(car, one) for car, log in logs.items() for one in log]
    for car, one in sorted(everything, key=lambda each: each[1].began_s):
        earlier = finished[one.unit]
        if one.leaving and not one.finished:
            kind = "killed"
        elif len(earlier) < quorum:
            kind = "needed" if one.finished else "other"
        elif any(is_away(car, ended_s) for _, ended_s in earlier):
            kind = "missed"
        elif any(is_away(other, one.began_s) for other, _ in earlier):
            kind = "repeated"
        else:
            kind = "other"
        found[kind].append(one)
        if one.finished:
            earlier.append((car, one.ended_s))
    return found


class Report(msgspec.Struct, frozen=True):
    """The cars' ``work`` by kind, the part that departures ``wasted``, and each departure."""

    count: int
    work: dict[str, Work]
    total: Work
    wasted: Work
    wasted_share_of_executions: float
    wasted_share_of_seconds: float
    trips: list[Trip]


def report(logs: Logs, trips: Sequence[Trip], quorum: int, published_s: float) -> Report:
    """Sum up the executions. The times of the report's trips count from ``published_s``."""
    kinds = classify(logs, trips, quorum)
    total = Work.of([one for some in kinds.values() for one in some])
    wasted = Work.of([one for kind in WASTED for one in kinds[kind]])
    return Report(
        count=len(trips),
        work={kind: Work.of(some) for kind, some in kinds.items()},
        total=total,
        wasted=wasted,
        wasted_share_of_executions=round(wasted.executions / max(1, total.executions), 4),
        wasted_share_of_seconds=round(wasted.seconds / (total.seconds or 1), 4),
        trips=[trip.since(published_s) for trip in trips],
    )


def conditions(
    logs: Logs, trips: Sequence[Trip], signers: Signers, units: int, quorum: int, commuters: int
) -> list[Condition]:
    """Check that cars computed all ``units``, and that ``commuters`` of them left and returned."""
    finished = {car: {one.unit for one in log if one.finished} for car, log in logs.items()}
    by_cars = sum(
        sum(unit in finished.get(node, ()) for node in nodes) >= quorum
        for unit, nodes in signers.items()
    )
    interrupted = [
        car for car, log in logs.items() if any(one.leaving and not one.finished for one in log)
    ]
    returned = [trip for trip in trips if trip.cut_s is not None and trip.back_s is not None]
    resumed = {trip.car for trip in returned if trip.seen_at and _counts_again(trip, logs, signers)}
    return [
        Condition(
            f"each unit's certificate has {quorum} votes of cars that executed it",
            by_cars == units,
            f"{by_cars} of {units}",
        ),
        Condition(
            f"at least {commuters} cars left in mid-unit",
            len(interrupted) >= commuters,
            f"{len(interrupted)} of the {_cars(trips)} that left",
        ),
        Condition(
            f"at least {commuters} cars came back on another address and computed again",
            len(resumed) >= commuters,
            f"{len(resumed)} of the {_cars(returned)} that came back before the end",
        ),
    ]


def _counts_again(trip: Trip, logs: Logs, signers: Signers) -> bool:
    """Whether a certificate has the car's vote on a unit that it began after this trip."""
    assert trip.back_s is not None
    return any(
        one.finished and one.began_s >= trip.back_s and trip.car in signers.get(one.unit, ())
        for one in logs[trip.car]
    )


def _cars(trips: Iterable[Trip]) -> int:
    return len({trip.car for trip in trips})
