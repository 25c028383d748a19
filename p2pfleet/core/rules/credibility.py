"""The credibility of a set of votes, in exact arithmetic (``protocol/certificates.md``).

Implements credibility-based fault tolerance (Sarmenta, "Sabotage-Tolerance Mechanisms for Volunteer
Computing Systems", 2001) without a blacklist: identities are cheap, so a caught peer returns as a
newcomer. All values are integers or ``Fraction``s, because a certificate must verify identically on
every machine and in every language, even at the threshold.

``faulty_ppm`` is f, the assumed share of faulty peers, in millionths. ``error_ppb`` is 1 - theta,
the accepted error, in billionths. ``checks`` is k, the number of checks that a peer has passed.
"""

from collections.abc import Mapping, Sequence
from fractions import Fraction

MILLION = 1_000_000
BILLION = 1_000_000_000

FAULTY_PPM_MAX = 500_000
"""With more than half of the peers faulty, a vote would count against its own result."""
CHECKS_MAX = 1_000_000
VOTERS_MAX = 64


def beyond_bounds[K](
    groups: Mapping[K, Sequence[int]], faulty_ppm: int, error_ppb: int = 1
) -> str | None:
    """Return why the arguments are out of bounds, or ``None``.

    The other public functions that take them raise ``ValueError`` with this reason.
    """
    if not 1 <= faulty_ppm <= FAULTY_PPM_MAX:
        return f"the assumed faulty share is {faulty_ppm} ppm, not within 1..{FAULTY_PPM_MAX}"
    if not 1 <= error_ppb <= BILLION:
        return f"the accepted error is {error_ppb} ppb, not within 1..{BILLION}"
    voters = sum(len(group) for group in groups.values())
    if voters > VOTERS_MAX:
        return f"{voters} voters on one unit, where {VOTERS_MAX} is the most"
    for group in groups.values():
        if not group:
            return "a result without a voter"
        for checks in group:
            if not 0 <= checks <= CHECKS_MAX:
                return f"a record of {checks} checks is not within 0..{CHECKS_MAX}"
    return None


def _demand_bounds[K](
    groups: Mapping[K, Sequence[int]], faulty_ppm: int, error_ppb: int = 1
) -> None:
    if reason := beyond_bounds(groups, faulty_ppm, error_ppb):
        raise ValueError(reason)


def credibility(checks: int, faulty_ppm: int) -> Fraction:
    """Return the probability that a peer's next result is correct: Cr = 1 - f / max(k, 1)."""
    _demand_bounds({0: (checks,)}, faulty_ppm)
    return 1 - Fraction(faulty_ppm, MILLION * max(checks, 1))


def odds(checks: int, faulty_ppm: int) -> Fraction:
    """Return the weight of one vote: W = Cr / (1 - Cr), at least 1."""
    _demand_bounds({0: (checks,)}, faulty_ppm)
    return Fraction(max(checks, 1) * MILLION - faulty_ppm, faulty_ppm)


def _weight(group: Sequence[int], faulty_ppm: int) -> Fraction:
    numerator = 1
    for checks in group:
        numerator *= max(checks, 1) * MILLION - faulty_ppm
    return Fraction(numerator, faulty_ppm ** len(group))


def joint[K](groups: Mapping[K, Sequence[int]], faulty_ppm: int) -> dict[K, Fraction]:
    """Return each result's credibility, from its voters' checks, if voters err independently.

    Cr(a) = W(a) / (1 + sum of W(b) over all results b), where W is the product of the voters' odds
    and the 1 stands for "none is right". This is Sarmenta's formula for result groups, divided
    through by the product of all (1 - Cr).
    """
    _demand_bounds(groups, faulty_ppm)
    weights = {result: _weight(group, faulty_ppm) for result, group in groups.items()}
    total = 1 + sum(weights.values(), Fraction(0))
    return {result: weight / total for result, weight in weights.items()}


def threshold(error_ppb: int) -> Fraction:
    """Return the credibility that :func:`joint` must reach: 1 - (1 - theta) / 2.

    Half of the accepted error is reserved for effects outside the model, such as stale records.
    """
    _demand_bounds({}, 1, error_ppb)
    return 1 - Fraction(error_ppb, 2 * BILLION)


_TABULATED = 64


def luckiest(passed: int) -> Fraction:
    """Bound max over s of s (1 - s)^n: the best chance to pass ``n`` checks and then lie.

    The maximum is n^n / (n + 1)^(n + 1), at s = 1 / (n + 1). Above n = 64 the bound (64/65)^64 / (n
    + 1), at most 0.8 % larger, keeps the integers small.
    """
    if passed <= _TABULATED:
        return Fraction(passed**passed, (passed + 1) ** (passed + 1))
    return Fraction(_TABULATED, _TABULATED + 1) ** _TABULATED / (passed + 1)


def passed_together(group: Sequence[int]) -> int:
    """Return the checks that a group passed jointly: max over j of j * (j-th largest k)."""
    ranked = sorted(group, reverse=True)
    return max((place * checks for place, checks in enumerate(ranked, 1)), default=0)


def common_weight(group: Sequence[int], faulty_ppm: int) -> Fraction:
    """Return the weight of a result's votes if faulty peers lie on the same units.

    Colluders are wrong together with probability s, not s^m. After n checks passed together, m
    votes for a wrong result have the likelihood f^m s (1 - s)^n, against (1 - f)^m for a right one.
    So W(a) = ((1 - f) / f)^m / max over s of s (1 - s)^n, normalised as in :func:`joint`. This is
    the project's own derivation; ``protocol/credibility.md`` has the simulation behind it.
    """
    newcomer = Fraction(MILLION - faulty_ppm, faulty_ppm)
    return newcomer ** len(group) / luckiest(passed_together(group))


def reaches[K](
    groups: Mapping[K, Sequence[int]], candidate: K, faulty_ppm: int, error_ppb: int
) -> bool:
    """Whether the votes certify ``candidate``. ``groups`` maps each result to its voters' checks.

    :func:`joint` must reach :func:`threshold`, and the credibility from :func:`common_weight` must
    reach theta.
    """
    _demand_bounds(groups, faulty_ppm, error_ppb)
    return candidate in groups and _Against(groups, candidate, faulty_ppm, error_ppb).certified(
        groups[candidate]
    )


class _Against:
    """The weights that a candidate needs, computed once from the opposing votes."""

    def __init__[K](
        self, groups: Mapping[K, Sequence[int]], candidate: K, faulty_ppm: int, error_ppb: int
    ) -> None:
        others = [group for result, group in groups.items() if result != candidate]
        self._faulty_ppm = faulty_ppm
        # Cr = w / (w + against) >= t  <=>  w >= t / (1 - t) * against, as 1 - t > 0.
        margin = threshold(error_ppb)
        self._needed = (
            margin / (1 - margin) * (1 + sum((_weight(o, faulty_ppm) for o in others), Fraction(0)))
        )
        self._needed_common = Fraction(BILLION - error_ppb, error_ppb) * (
            1 + sum((common_weight(o, faulty_ppm) for o in others), Fraction(0))
        )

    def certified(self, group: Sequence[int]) -> bool:
        return (
            _weight(group, self._faulty_ppm) >= self._needed
            and common_weight(group, self._faulty_ppm) >= self._needed_common
        )


def replicas_missing[K](
    groups: Mapping[K, Sequence[int]],
    candidate: K,
    faulty_ppm: int,
    error_ppb: int,
    *,
    checks: int = 0,
    voters_max: int = VOTERS_MAX,
) -> int | None:
    """Return how many more votes, each by a peer with ``checks``, would certify ``candidate``.

    ``None`` if that exceeds ``voters_max`` voters. :func:`countable_newcomers` is not applied.
    """
    _demand_bounds(groups, faulty_ppm, error_ppb)
    _demand_bounds({0: (checks,)}, faulty_ppm)
    if not 0 <= voters_max <= VOTERS_MAX:
        raise ValueError(f"{voters_max} voters at most is not within 0..{VOTERS_MAX}")
    against = _Against(groups, candidate, faulty_ppm, error_ppb)
    own = list(groups.get(candidate, ()))
    room = voters_max - sum(len(group) for group in groups.values())
    for missing in range(room + 1):
        if own and against.certified(own):
            return missing
        own.append(checks)
    return None


def countable_newcomers(known: int, newcomers: int, *, snapshot: bool) -> int:
    """Return how many ``newcomers`` count for a result beside ``known`` voters.

    With a trust snapshot they are at most half of its votes, so fresh keys alone certify nothing.
    Votes *against* a result always count.
    """
    if known < 0 or newcomers < 0:
        raise ValueError(f"{known} known voters and {newcomers} newcomers: a count is negative")
    return min(newcomers, known) if snapshot else newcomers
