"""Energy is neither lost nor made when it is billed, whatever units do."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.core.model.ids import JobId, Millis
from p2pfleet.core.model.metering import Circumstances, Interval, MeterConfig
from p2pfleet.core.rules.energy.metering import own_uj, priced, split
from p2pfleet.core.state.energy.metering import Accounts

JOBS = [JobId(bytes([number]) * 32) for number in range(2)]
seconds = st.floats(0, 100, allow_nan=False)
maybe = st.none() | st.floats(-1000, 1000, allow_nan=False)
configs = st.builds(
    MeterConfig,
    awake_w=st.floats(0, 500),
    battery_feeds=st.sampled_from(["sensed", "always", "never"]),
) | st.just(MeterConfig(idle_w=20.0, full_w=90.0, awake_w=250.0))
intervals = st.builds(
    Interval,
    method=st.sampled_from(["meter", "rapl", "battery"]),
    span_s=seconds,
    machine_uj=st.integers(0, 10**13),
    own_cpu_s=seconds,
    busy_cpu_s=seconds,
    threads=st.integers(1, 64),
    on_battery=st.none() | st.booleans(),
) | st.builds(
    Interval,
    method=st.just("calibrated"),
    span_s=seconds,
    machine_uj=st.none(),
    own_cpu_s=seconds,
    busy_cpu_s=seconds,
    threads=st.integers(1, 64),
)
arounds = st.builds(
    Circumstances,
    price_per_kwh=maybe,
    carbon_g_per_kwh=maybe,
    surplus_w=maybe,
    on_battery=st.none() | st.booleans(),
    keeps_awake=st.booleans(),
)
begins = st.tuples(st.just("begin"), st.sampled_from(JOBS), st.integers(0, 3), st.just(0))
ends = st.tuples(
    st.just("end"), st.sampled_from(JOBS), st.integers(0, 3), st.none() | st.integers(0, 200_000)
)
looks = st.tuples(st.just("look"), intervals, arounds, configs)


@given(st.lists(st.tuples(st.integers(0, 60_000), begins | ends | looks), max_size=40))
def test_units_and_node_together_get_what_was_metered_and_every_unit_counts_once(
    story: list[tuple[int, tuple[object, ...]]],
) -> None:
    accounts, now, running = Accounts(), 0, {}
    done = counted = 0
    final = ("look", Interval(
        method="rapl", span_s=1.0, machine_uj=10**6, own_cpu_s=1.0, busy_cpu_s=1.0, threads=1
    ), Circumstances(), MeterConfig())  # fmt: skip
    for passed, step in [*story, (1, final)]:
        now += passed
        what, one, two, three = step
        if what == "begin":
            running.setdefault((one, two), []).append(accounts.began(one, two, Millis(now)))
        elif what == "end" and running.get((one, two)):
            accounts.ended(running[one, two].pop(), three, Millis(now))
            done += three is not None
        elif what == "look":
            entries = accounts.settle(one, two, three, Millis(now))
            metered = [entry.amount.energy_uj for entry in entries if entry.kind != "awake"]
            assert sum(metered) == own_uj(one, three)
            assert one.machine_uj is None or sum(metered) <= one.machine_uj
            for entry in entries:
                amount = entry.amount
                assert amount.energy_uj >= 0
                assert amount.cpu_us >= 0
                assert 0 <= amount.solar_uj <= amount.sunlit_uj <= amount.energy_uj
                assert 0 <= amount.battery_uj <= amount.sourced_uj <= amount.energy_uj
                assert entry.method == ("configured" if entry.kind == "awake" else one.method)
            counted += sum(entry.amount.units for entry in entries)
    assert counted == done


@given(st.integers(0, 10**18), st.lists(st.integers(0, 10**9), min_size=1, max_size=50))
def test_parts_add_up_and_are_as_their_weights_are(total: int, weights: list[int]) -> None:
    if not any(weights):
        return
    parts = split(total, weights)
    assert sum(parts) == total
    whole = sum(weights)
    for part, weight in zip(parts, weights, strict=True):
        assert abs(part * whole - total * weight) < whole
        assert weight or not part


@given(st.lists(st.integers(0, 10**12), max_size=20), arounds, st.none() | st.floats(0, 1))
def test_the_price_of_a_sum_is_the_sum_of_the_prices(
    energies: list[int], around: Circumstances, solar: float | None
) -> None:
    whole = priced(sum(energies), around, solar, True)
    parts = [priced(each, around, solar, True) for each in energies]
    assert sum(each.priced_uj for each in parts) == whole.priced_uj
    assert abs(sum(each.cost for each in parts) - whole.cost) <= 1e-9 * max(1, abs(whole.cost))
