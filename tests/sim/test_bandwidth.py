"""A line is shared among its transfers, and messages go first."""

from __future__ import annotations

from p2pfleet.sim.bandwidth import ACKNOWLEDGEMENTS, Line, Shared, Transfer
from p2pfleet.sim.kernel import Kernel

MB = 1_000_000
LATER = 1_000_000


def lines(kernel: Kernel, count: int, headers: bool = False) -> list[Line]:
    """Return lines that send 1 MB and receive 2 MB a second."""
    return [Line(kernel, 8, 16, headers) for _ in range(count)]


def start(kernel: Kernel, source: Line, target: Line, size: int, ended: list[int]) -> Transfer:
    return Transfer(source, target, size, "inputs", lambda: ended.append(kernel.now))


def test_transfers_share_the_uplink_and_the_last_one_gets_all_of_it() -> None:
    kernel, ended = Kernel(0), []
    source, first, second = lines(kernel, 3)
    start(kernel, source, first, MB, ended)
    start(kernel, source, second, 3 * MB, ended)
    kernel.run(LATER)
    assert ended == [2_000, 4_000]
    assert (source.sent["inputs"], second.received["inputs"]) == (4 * MB, 3 * MB)


def test_transfers_from_many_sources_share_the_downlink() -> None:
    kernel, ended = Kernel(0), []
    target, *sources = lines(kernel, 5)
    for source in sources:
        start(kernel, source, target, MB, ended)
    kernel.run(LATER)
    assert ended == [2_000] * 4


def test_a_message_goes_first_and_takes_its_time_from_the_transfers() -> None:
    kernel, ended, waits = Kernel(0), [], []
    source, target = lines(kernel, 2)
    start(kernel, source, target, MB, ended)
    for _ in range(2):
        kernel.at(500, lambda: waits.append(source.packets(target, MB // 10, "messages")))
    kernel.run(LATER)
    assert (waits, ended) == ([100, 200], [1_200])


def test_a_stopped_transfer_counts_what_arrived_and_frees_the_line() -> None:
    kernel, ended = Kernel(0), []
    source, first, second = lines(kernel, 3)
    kernel.at(1_000, start(kernel, source, first, 5 * MB, ended).stop)
    start(kernel, source, second, MB, ended)
    kernel.run(LATER)
    assert (ended, first.received["inputs"]) == ([1_500], MB // 2)


def test_a_download_costs_headers_and_acknowledgements() -> None:
    kernel = Kernel(0)
    source, target = lines(kernel, 2, headers=True)
    start(kernel, source, target, 1_448_000, [])
    kernel.run(LATER)
    assert (target.received["inputs"], target.sent[ACKNOWLEDGEMENTS]) == (1_514_000, 34_504)


def test_one_flow_gets_at_most_one_core() -> None:
    kernel, ended = Kernel(0), []
    cores = Shared(kernel, 2, most=1)
    for ms in (100, 100, 100, 300):
        cores.add(ms, lambda: ended.append(kernel.now))
    kernel.run(LATER)
    assert ended == [200, 200, 200, 400]
