"""Compute the limits of a large fleet from the product's rules.

    python -m tests.sim.fleet_limits

Each fleet labels for a week at its ceiling, with SmolLM3-3B. Nothing is simulated.
"""

from p2pfleet.core.rules import audit, shards, terms
from p2pfleet.core.state.node.outlook import AHEAD_JOBS
from p2pfleet.sim.home.jobs import HomeJob
from p2pfleet.sim.home.run import line_limit
from p2pfleet.sim.home.setting import WORKLOADS, Setting

JOB, SETTING = WORKLOADS["smollm3"], Setting()
LAPTOP_S = JOB.row_us / 1e6 / SETTING.cores
VOLUNTEER = 0.29
"""An ordinary volunteer's rate over the laptop's, with its absences."""
MESSAGES, CHECKS = 4, 11
REPEATED = audit.REPEATED_PPM_MIN / audit.MILLION


def part(volunteers, rows):
    return HomeJob(JOB, SETTING, terms.PART_UNITS, volunteers, bytes(16), (), rows)


def limits(volunteers):
    rows_a_s = volunteers * VOLUNTEER / LAPTOP_S
    one = part(volunteers, rows := round(7 * 86_400 * rows_a_s))
    unit_us = JOB.node_unit_us + one.batch * JOB.node_row_us + MESSAGES * JOB.node_message_us
    stored = JOB.input_bytes + 2 * JOB.output_bytes
    return {
        "offered": volunteers * VOLUNTEER,
        "checks allow": 1 / (audit.default_audits(rows) / rows + REPEATED) / JOB.check_share,
        "thread allows": one.batch * LAPTOP_S * 1e6 / unit_us,
        "line allows": line_limit(JOB, SETTING),
        "hours until trusted": volunteers * CHECKS / 2 * LAPTOP_S * JOB.check_share / 3_600,
        "hours in open parts": AHEAD_JOBS * terms.PART_UNITS / rows_a_s / 3_600,
        "host GB a day": 86_400 * rows_a_s * stored * 4 / 3 / 1e9,
        "batches a second": rows_a_s / one.batch,
        "places in shards": one.shards * shards.MATES_MAX,
    }


def liar_lasts(share, rows=1_000_000):
    """Return the mean rows of a trusted liar until it is caught, at the lowest rate."""
    batch, audited = part(20, rows).batch, audit.default_audits(rows) / rows
    return batch / (batch * share * audited + REPEATED * (1 - (1 - share) ** batch))


if __name__ == "__main__":
    for count in (200, 2_000, 10_000):
        print(count, {name: round(value, 1) for name, value in limits(count).items()})
    for lied in (0.01, 1):
        print(f"a liar on {lied:.0%} of its rows lasts {liar_lasts(lied):,.0f} rows")
