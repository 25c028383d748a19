"""A peer's reputation record, for one publisher and one model class."""

import msgspec

MILLI = 1_000
TASK_PREFIX = "task:"
"""With a task's kind, it makes the task's default class."""


def family(model_class: str) -> str:
    """Name the classes in which a catch counts together. One that a user names stands alone."""
    return "any" if model_class.startswith(TASK_PREFIX) else model_class


class Record(msgspec.Struct, frozen=True, array_like=True):
    """Counts of agreeing and contradicting verdicts, of passed checks, and of proved faults.

    ``milli`` is the passed checks in thousandths, with older ones discounted. ``own`` counts those
    that were the publisher's own executions, since the peer was last caught. ``faults`` cover all
    classes, and ``catches`` a :func:`family`.
    """

    agreed: int = 0
    contradicted: int = 0
    milli: int = 0
    faults: int = 0
    own: int = 0
    catches: int = 0

    @property
    def checks(self) -> int:
        """The number of passed checks, k of the credibility rule; 0 after a proved fault."""
        return 0 if self.faults else self.milli // MILLI
