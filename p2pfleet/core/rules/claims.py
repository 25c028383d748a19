"""The order in which volunteers claim units, and their assignment (``protocol/claims.md``).

Volunteers are ranked for each run of units by a hash of the job's salt, the run and their keys
(rendezvous hashing). The lowest ranks are assigned the run and win conflicts, and each volunteer
starts with the runs for which its own rank is lowest.
"""

import hashlib
from collections.abc import Iterable
from functools import lru_cache, partial
from itertools import groupby

from p2pfleet.core.model.decoding import GPU_GROUP_UNITS, GROUP_UNITS
from p2pfleet.core.model.ids import Millis, PeerId

LEASE_TARGET_MS = 4_000
LEASE_UNITS_MAX = 1_024
LEASE_UNITS_FIRST = 2
CLAIM_UNITS_MAX = 4_096
RUNS_MIN = 256
RUN_UNITS_MAX = 128
GROUP_MS = 120_000
EARLY_PROMPTS = 8
LATE_TIMES = 3
LATE_SLACK_MS = 1_000
UNANSWERED_FIRST = 16
UNANSWERED_AN_ANSWER = 3
"""One more than an answer adds to the allowance, for units that are read and then released."""
GROUP_AN_ANSWER = 32


@lru_cache(maxsize=4_096)
def rank(salt: bytes, unit: int, peer: PeerId) -> bytes:
    """Return the rank of ``peer`` for ``unit``. Lower ranks come first."""
    return hashlib.sha256(salt + unit.to_bytes(8, "big") + peer).digest()


def run_of(units: int, shards: int, unit: int) -> int:
    """Return the first unit of the run of ``unit``. All units of a run share their ranks.

    Runs keep access to packs and ledgers local; scattered units would cost a disk page each.
    """
    length = min(RUN_UNITS_MAX, units // shards // RUNS_MIN)
    return unit if length < 2 else unit - unit % (length * shards)


def preference(salt: bytes, units: int, peer: PeerId) -> list[int]:
    """Return all units of a one-shard job in the order in which ``peer`` claims them."""
    return preferred(salt, units, 1, range(units), peer)


def preferred(
    salt: bytes, units: int, shards: int, numbers: Iterable[int], *peers: PeerId
) -> list[int]:
    """Sort the units ``numbers`` into the order in which the first of ``peers`` claims each."""
    runs = [(run, [*g]) for run, g in groupby(sorted(numbers), partial(run_of, units, shards))]
    runs.sort(key=lambda each: min([rank.__wrapped__(salt, each[0], p) for p in peers] or [b""]))
    return [number for _, group in runs for number in group]


def ahead_of(salt: bytes, run: int, peer: PeerId, others: Iterable[PeerId]) -> tuple[PeerId, ...]:
    """Return those of ``others`` that rank before ``peer`` for a run."""
    mine = rank(salt, run, peer)
    return tuple([other for other in others if rank.__wrapped__(salt, run, other) < mine])


def gives_way(salt: bytes, run: int, peer: PeerId, others: Iterable[PeerId], wanted: int) -> bool:
    """Whether ``peer`` must release its claim because ``wanted`` others rank before it."""
    return len(ahead_of(salt, run, peer, others)) >= wanted


def is_late(silent_ms: float, needs_ms: float, own_ms: float) -> bool:
    """Whether a peer's claims deserve a backup by a volunteer that takes ``own_ms`` for a unit.

    The peer has not committed for ``silent_ms``, and at its recent pace its claims take
    ``needs_ms``.
    """
    return max(silent_ms, needs_ms) > LATE_TIMES * own_ms + LATE_SLACK_MS


def executions_max(replicas: int, replicas_max: int) -> int:
    """Return from how many begun executions on a unit gets no backup: one for each replica."""
    return min(2 * replicas, replicas_max)


def renewal_at(now: Millis, lasts_ms: int, visitor: bool = False) -> Millis:
    """Return when to renew a claim: with a third of its time left, or half for a visitor."""
    return Millis(now + (lasts_ms // 2 if visitor else lasts_ms - lasts_ms // 3))


def lease_units(mean_ms: float | None, slots: int, remaining: int, volunteers: int) -> int:
    """Return how many units to hold at once: about four seconds of work, at least one per slot.

    The cap is half a fair share of the ``remaining`` replicas, so that no volunteer holds the last
    units while others idle (guided self-scheduling: Polychronopoulos and Kuck, 1987).
    """
    if mean_ms is None:
        return min(CLAIM_UNITS_MAX, LEASE_UNITS_FIRST * slots)
    share = -(-remaining // (2 * max(1, volunteers)))
    return max(min(CLAIM_UNITS_MAX, slots), min(lease_units_most(mean_ms, slots), share))


def group_units(slots: int, open_units: int, volunteers: int, batch: int = 0, gpus: int = 0) -> int:
    """Return how many units to execute at once in a job that decodes them in groups.

    The cap is a whole fair share, since a group takes much less time than its units in turn.
    Where a unit is a ``batch`` of prompts, a spare one refills the group while the others end.
    Of the slots, ``gpus`` end a group in seconds, so a second one covers the time of claiming.
    """
    share = -(-open_units // max(1, volunteers))
    each = -(-GROUP_UNITS // batch) + 1 if batch else GROUP_UNITS
    most = each * (slots - gpus) + 2 * gpus * -(-GPU_GROUP_UNITS // (batch or 1))
    return min(CLAIM_UNITS_MAX, max(slots, min(most, share)))


def group_claims(mean_ms: float | None, slots: int, lease_ms: int, extra_threads: int = 0) -> int:
    """Return how many of those units may be claimed: as many as finish within one lease.

    They run together, so a volunteer that leaves loses all. ``GROUP_MS`` bounds that.
    Slots with ``extra_threads`` get at least what as many slots without would, as one larger group.
    """
    least = slots + extra_threads
    if mean_ms is None:
        return CLAIM_UNITS_MAX if lease_ms <= GROUP_MS else least
    return max(least, int(min(lease_ms, GROUP_MS) / max(mean_ms, 1.0)) * slots)


def early_units(mean_ms: float | None, slots: int, batch: int = 0, extra_threads: int = 0) -> int:
    """Return up to how many units in progress a volunteer starts further ones without a claim.

    Others do not know of those and may repeat them, so they should end within ``GROUP_MS``.
    ``EARLY_PROMPTS`` for each thread keep the groups of a slow model large enough.
    """
    in_time = 0 if mean_ms is None else int(GROUP_MS / max(mean_ms, 1.0))
    return max(slots * in_time, (slots + extra_threads) * -(-EARLY_PROMPTS // (batch or 1)))


def unanswered_max(answered: int, groups: bool = False, batch: int = 0) -> int:
    """Return how many unanswered units a volunteer may have read that has ``answered`` so many.

    In a job whose units are decoded in ``groups``, a newcomer can fill one group, and its first
    answers let it fill a GPU.
    """
    most = UNANSWERED_FIRST + UNANSWERED_AN_ANSWER * answered
    if not groups:
        return most
    first, gpu = (prompts // (batch or 1) for prompts in (GROUP_UNITS, 2 * GPU_GROUP_UNITS))
    return most + min(gpu, max(0, first - UNANSWERED_FIRST) + GROUP_AN_ANSWER * answered)


def plenty(remaining: int, volunteers: int, units: int) -> bool:
    """Whether half a fair share of the ``remaining`` replicas exceeds ``units``."""
    return remaining > 2 * max(1, volunteers) * units


def lease_units_most(mean_ms: float | None, slots: int) -> int:
    """Return :func:`lease_units` without the fair-share cap."""
    if mean_ms is None:
        return min(CLAIM_UNITS_MAX, LEASE_UNITS_FIRST * slots)
    each = round(LEASE_TARGET_MS / max(mean_ms, 1.0))
    return min(CLAIM_UNITS_MAX, max(slots, min(LEASE_UNITS_MAX, each * slots)))
