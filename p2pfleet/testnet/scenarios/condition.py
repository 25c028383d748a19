"""The result of checking one condition of a scenario."""

import msgspec


class Condition(msgspec.Struct, frozen=True):
    """An expectation, whether it held, and the observed value."""

    what: str
    held: bool
    seen: str
