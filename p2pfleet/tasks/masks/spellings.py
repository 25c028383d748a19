"""The texts that count as a choice, and the tokens that end one."""

import re
from collections import Counter
from collections.abc import Sequence

_TERMINATOR = re.compile(r"\s*\n\s*|[.,;:!。，！]\s*")


def usual_spellings(choices: Sequence[str]) -> list[list[str]]:
    """Return each choice as typed, and then in the usual cases that no other choice has."""
    forms = [
        dict.fromkeys((one, one[0].upper() + one[1:], one.lower(), one.title())) for one in choices
    ]
    counts = Counter(form for own in forms for form in own)
    return [
        [form for form in own if form == choice or counts[form] == 1]
        for choice, own in zip(choices, forms, strict=True)
    ]


def ends_a_choice(token: bytes) -> bool:
    """Whether a token is a line break or a mark that ends a clause."""
    return _TERMINATOR.fullmatch(token.decode(errors="replace")) is not None
