"""Default job terms, shared by ``submit`` and the simulator."""

from collections.abc import Iterable
from functools import lru_cache
from math import isqrt, sqrt
from typing import NamedTuple

from p2pfleet.core.model.decoding import prompts_that_fit
from p2pfleet.core.model.job import MAX_BATCH, Confidence, FixedQuorum, QuorumOrOwn, StopRule, Trust
from p2pfleet.core.rules.credibility import reaches, replicas_missing

QUORUM = 2
ASSUME_FAULTY = 0.1
TASK_CONFIDENCE, TASK_FAULTY = 0.99, 0.05
TRUSTED_STOP = Confidence(error_ppb=10_000_000, faulty_ppm=50_000, replicas_max=7)
"""The rule ``trusted`` of tasks: two votes, or one by a volunteer with ten checks."""
TASK_STOP = QuorumOrOwn(QUORUM, replicas_max=7)
"""The default rule of tasks."""
TOLERANCE = True
LEASE_MS = 30_000
WINDOW_MS = Trust().window_ms
OUTPUT_BYTES = 64 * 2**20
CPU_MS = 60_000
REPLICAS_MAX = 64
RINGERS_PERCENT = 2
"""For a job with a confidence rule; one with a quorum has none."""
TRUSTED_CHECKS_MAX = 64
WARM_UP_PERCENT = 3

BATCH_US = 2_000_000
"""The CPU time of a full batch in a short job: well below the default window."""
LONG_BATCH_US = 20_000_000
"""The most in a job that tabs may run: whoever leaves loses up to one batch in each slot."""
PROMPT_BATCH_US = 480_000_000
"""The most in a long generation task, if every answer reaches its limit."""
LEAST_PROMPTS = 4
"""Smaller batches of prompts save next to nothing."""
ENDING_US_A_CORE = 100_000
"""The last parts of a task have ten batches a second, and no longer ones than that needs."""
SHORT_BATCH_US = 500_000
"""Below this, the overhead of further batches costs more than a shorter tail saves."""
BUSY_UNIT_OVERHEAD_US = 25_000
"""What a protocol unit costs the nodes when a model has displaced their caches."""
ITEM_OVERHEAD_US = 50
TAIL_BATCHES = 3
"""The end of a job, in which volunteers fall idle, lasts about so many batch times."""
LEASE_BATCHES = 6
"""A claim can be renewed to four leases, so a machine that is 20 times slower still finishes."""
BATCH_BYTES = 15 * 2**20
MAX_BATCH_BYTES = 32 * 2**20
"""The bound on a batch's input even if all its items were the largest."""
OUTPUT_MARGIN = 16
"""A batch's output must fit the output limit, and may depend on data that the trial did not see."""
EQUAL_INPUTS_MARGIN = 4
FIXED_OUTPUT_MARGIN = 2
EXECUTIONS_PER_VOLUNTEER = 8
MIN_BATCHES = 8

OPEN_PARTS = 2
"""The unfinished jobs of a long task: volunteers go on with one while the other ends."""
FIRST_PART_ANSWERS = 4_096
LAST_PART_SIZE = 2
"""In multiples of a first part: some minutes of work for hundreds of volunteers."""
PART_BYTES = 2 * 2**30
PART_UNITS = 250_000
HOSTED_PART_UNITS = 16_384
"""With a host, the batches of a part. The votes of three such parts fit its memory."""
DETACHED_PART_UNITS = 32_768
"""All parts of a detached task are open at once. The votes of a few must fit a node's memory."""
PART_LABEL = " (part "
"""In the name of a part, it stands between the task's name and the part's number."""


def part_is_full(number: int, size: float, input_bytes: int, units: int, most: int = 0) -> bool:
    """Whether the part ``number`` of a long task, from 0, takes no more rows.

    Its ``size`` is in multiples of a first part. Sizes double, so the parts are few, and the next
    one is ready in time if preparing is twice as fast as computing. Changing this rule keeps
    interrupted tasks from resuming. A host allows only the ``most`` units, unless that is 0.
    """
    most = min(most or PART_UNITS, PART_UNITS)
    return size >= 2 ** min(number, 64) or input_bytes >= PART_BYTES or units >= most


def leaves_last_part(size: float, size_after: float) -> bool:
    """Whether a part of prompts ends early, so that the rest of the task is a small last part.

    Only a small part can have the short batches with which volunteers end together. Both sizes
    are in multiples of a first part.
    """
    return size >= LAST_PART_SIZE >= size_after > LAST_PART_SIZE / 2


class Load(NamedTuple):
    """What is known of a job's items.

    Attributes:
        items: How many there are.
        input_bytes: The size of all these.
        largest_bytes: The size of the largest.
        output_bytes: The largest output in the trial.
        cpu_us: The longest time in the trial.
        fixed_outputs: Whether the model declares every output's whole shape.
        most_items: A further bound on a batch.
        task_items: In a generation task, those of all parts.
        longest_us: The longest batch.
    """

    items: int
    input_bytes: int
    largest_bytes: int
    output_bytes: int
    cpu_us: int
    fixed_outputs: bool = False
    most_items: int = MAX_BATCH
    task_items: int = 0
    longest_us: int = LONG_BATCH_US

    @property
    def item_us(self) -> int:
        """The time of one item inside a batch."""
        return self.cpu_us + ITEM_OVERHEAD_US

    @property
    def batch_us(self) -> int:
        """The time of a full batch: longer in a longer job, whoever computes it.

        The publisher pays for each batch, and the tail grows with a batch's time. The sum of both
        is least at the square root of the job's work.
        """
        work_us = max(self.items, self.task_items) * self.item_us
        best = isqrt(BUSY_UNIT_OVERHEAD_US * work_us // TAIL_BATCHES)
        return max(BATCH_US, min(self.longest_us, best))

    def of_prompts(self, answer_tokens: int, task_rows: int, ending_cores: float = 0) -> Load:
        """Return the load of a generation job in a task of ``task_rows``.

        ``ending_cores`` is the fleet's rate if the task ends soon after this job; else 0. Its
        batches then shrink, as far as their votes still fit a host.
        """
        longest_us = max(LONG_BATCH_US, round(ending_cores * ENDING_US_A_CORE) or PROMPT_BATCH_US)
        if (least := -(-self.items // (HOSTED_PART_UNITS * 3 // 2))) > 1:
            longest_us = max(longest_us, max(least, LEAST_PROMPTS) * self.item_us)
        return self._replace(
            most_items=prompts_that_fit(answer_tokens),
            task_items=task_rows,
            longest_us=min(PROMPT_BATCH_US, longest_us),
        )


def ends_soon(rows: int, rows_after: int) -> bool:
    """Whether the last units of a part of ``rows`` may be the last of its task."""
    return 2 * rows_after < rows


def batch_for(
    load: Load,
    stop: StopRule,
    volunteers: int = 0,
    checks: Iterable[int] = (),
    most_us: int = PROMPT_BATCH_US,
) -> int:
    """Return the preferred number of items in a batch; :func:`batch_that_fits` bounds it.

    Args:
        load: The job's items.
        stop: The rule that decides a unit.
        volunteers: How many are known to take part.
        checks: Each one's checks in the trust snapshot.
        most_us: The longest batch that a given lease and window allow.
    """
    item_us = load.item_us
    item_bytes = max(1, load.input_bytes // load.items, load.output_bytes)
    most = min(min(load.batch_us, most_us) // item_us, BATCH_BYTES // item_bytes, MAX_BATCH)
    items = max(load.items, load.task_items)
    most = min(most, batch_for_records(stop, items, checks, BUSY_UNIT_OVERHEAD_US / item_us))
    replicas = stop.quorum if isinstance(stop, FixedQuorum) else 1
    volunteers = max(4, volunteers)
    short_tail = load.items * replicas // (EXECUTIONS_PER_VOLUNTEER * volunteers)
    spread = load.items // max(MIN_BATCHES, 2 * volunteers)
    return max(1, min(most, spread, max(short_tail, SHORT_BATCH_US // item_us)))


def batch_that_fits(
    load: Load, memory_bytes: int = 4 * MAX_BATCH_BYTES, output_bytes: int = OUTPUT_BYTES
) -> int:
    """Return the most items whose input and output stay within a job's limits; at least one."""
    equal = load.input_bytes == load.items * load.largest_bytes
    margin = EQUAL_INPUTS_MARGIN if equal else OUTPUT_MARGIN
    margin = FIXED_OUTPUT_MARGIN if load.fixed_outputs else margin
    by_input = min(MAX_BATCH_BYTES, memory_bytes // 4) // max(1, load.largest_bytes)
    by_output = output_bytes // (margin * max(64, load.output_bytes))
    return max(1, min(by_input, by_output, load.most_items))


def lease_for(batch_ms: int) -> int:
    """Return the lease for batches that take ``batch_ms`` at the publisher, in whole seconds."""
    return max(LEASE_MS, -(-LEASE_BATCHES * batch_ms // 1000) * 1000)


def window_for(batch_ms: int, prompts: bool = False) -> int:
    """Return the window in which a voter of half the speed still commits, in whole seconds.

    The voters on ``prompts`` work in turn, so a long wait would only risk the first one's result.
    """
    batch_ms = min(batch_ms, LONG_BATCH_US // 1000) if prompts else batch_ms
    return max(WINDOW_MS, -(-batch_ms // 1000) * 1000)


def replicas_for_quorum(quorum: int) -> int:
    """Return how many replicas a unit may take where ``quorum`` votes have to agree."""
    return min(REPLICAS_MAX, 2 * quorum + 3)


def replicas_for_confidence(faulty_ppm: int, error_ppb: int) -> int:
    """Return how many replicas a unit may take for newcomers' votes to reach a confidence."""
    needed = replicas_missing({}, 0, faulty_ppm, error_ppb)
    return REPLICAS_MAX if needed is None else replicas_for_quorum(needed)


@lru_cache(maxsize=16)
def trusted_checks(stop: StopRule) -> int:
    """Return the checks with which one vote certifies; 0 if no job can earn them soon."""
    if isinstance(stop, Confidence):
        for checks in range(TRUSTED_CHECKS_MAX + 1):
            if reaches({0: (checks,)}, 0, stop.faulty_ppm, stop.error_ppb):
                return checks
    return 0


def batch_for_records(
    stop: StopRule, items: int, checks: Iterable[int], overhead: float = 0.0
) -> int:
    """Return the largest batch with which volunteers that have ``checks`` earn trust cheaply.

    A batch earns each voter one check, and is executed twice until they are trusted. Those
    batches should be a small part of the job, unless smaller ones cost more than they save: each
    has the ``overhead`` of so many items.
    """
    trusted = trusted_checks(stop)
    twice = sum(max(0, trusted - each) for each in checks) // 2
    if not twice:
        return items
    cheapest = round(sqrt(overhead * items / twice))  # of twice * size + overhead * items / size
    return max(1, cheapest, items * WARM_UP_PERCENT // (100 * twice))


def ringers_for(units: int) -> int:
    """Return how many ringers a job with a confidence rule gets if they are quick to compute."""
    return -(-units * RINGERS_PERCENT // 100)
