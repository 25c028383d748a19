"""Break timed text into subtitle cues that a player can show and a viewer can read.

A segment's time is shared among its words by their widths. Dynamic programming then chooses where
cues end, as a typesetter chooses where lines end. Times are whole milliseconds, so that rounding
cannot break a limit.
"""

import unicodedata
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import NamedTuple

COLUMNS = 42
SHORTEST_MS, LONGEST_MS = 800, 7_000

# The cost of a break in each place. That between segments is a reward, which keeps them apart.
_AFTER_SEGMENT, _AFTER_SENTENCE, _AFTER_CLAUSE, _AT_SPACE, _ELSEWHERE = -100, 0, 6, 20, 35
_CUE_COST = 40

_FULL_STOPS = tuple(".!?…。।؟։።။។\uff01\uff1f")
_UNSPACED = ("CJK", "IDEOGRAPHIC", "HIRAGANA", "KATAKANA", "HALFWIDTH KATAKANA", "FULLWIDTH",
             "THAI", "LAO", "KHMER", "MYANMAR", "TIBETAN MARK")  # fmt: skip
# Thai and Lao vowels belong to a consonant, and small kana to the syllable before them.
_NEVER_LAST = "¿¡\u200dเแโใไເແໂໃໄ"
_NEVER_FIRST = "ะาำๆະາຳໆー々ぁぃぅぇぉっゃゅょァィゥェォッャュョ"
_VIRAMA = 9
"""The combining class of the marks that join two consonants."""


class Cue(NamedTuple):
    """One or two lines, and when they are shown."""

    start_ms: int
    end_ms: int
    lines: list[str]


class _Word(NamedTuple):
    """Text that stays on one line, with any space after it, and the cost of a break there."""

    text: str
    start: int
    end: int
    cost: int


def cues(segments: Iterable[tuple[float, float, str]]) -> Iterator[Cue]:
    """Yield cues that hold all text of ``segments``, each a start and end in seconds and a text.

    A cue starts with its first word, unless the one before it has not had its shortest time.
    """
    words, end = list(_timed_words(segments)), 0
    for first, after in pairwise(_boundaries(words)):
        start = max(words[first].start, end)
        end = min(max(words[after - 1].end, start + SHORTEST_MS), start + LONGEST_MS)
        yield Cue(start, end, _lines(words[first:after]))


def _timed_words(segments: Iterable[tuple[float, float, str]]) -> Iterator[_Word]:
    ordered = sorted((one for one in segments if one[2].strip()), key=lambda one: one[0])
    for at, (start, end, text) in enumerate(ordered, 1):
        words = list(_words(" ".join(text.split()) + " "))
        edges = [0, *accumulate(map(_width, words))]
        until = min(end, ordered[at][0]) if at < len(ordered) else end
        length = max(0, round(1000 * until) - round(1000 * start))
        if edges[-1] <= COLUMNS // 2:  # too little text for several cues
            length = min(length, LONGEST_MS)
        times = [round(1000 * start) + length * edge // edges[-1] for edge in edges]
        costs = [*map(_break_cost, words, words[1:], strict=False), _AFTER_SEGMENT]
        yield from map(_Word, words, times, times[1:], costs, strict=False)


def _boundaries(words: Sequence[_Word]) -> list[int]:
    """Return the index of each cue's first word, and then the number of words."""
    left = [0, *accumulate(_width(word.text) for word in words)]
    right = [edge - word.text.endswith(" ") for edge, word in zip(left[1:], words, strict=True)]
    next_line = [bisect_right(right, edge + COLUMNS) for edge in left]
    # For each boundary: the least cost, the earliest time for the next cue, the boundary before.
    best = [(0.0, 0, 0)] + [(float("inf"), 0, 0)] * len(words)
    for first, word in enumerate(words):
        so_far, earliest, _ = best[first]
        start = max(word.start, earliest)
        so_far += _CUE_COST + start - word.start  # each millisecond of delay costs 1
        for last in range(first, next_line[next_line[first]]):
            if last > first and words[last].end - start > LONGEST_MS:
                break
            # The square favours cues of equal width.
            cost = so_far + words[last].cost + (right[last] - left[first]) ** 2 / 100
            if cost < best[last + 1][0]:
                best[last + 1] = cost, start + SHORTEST_MS, first
    found = [len(words)]
    while found[-1]:
        found.append(best[found[-1]][2])
    return found[::-1]


def _lines(words: Sequence[_Word]) -> list[str]:
    """Return one line, or two of similar width."""
    text = "".join(word.text for word in words).rstrip()
    if _width(text) <= COLUMNS:
        return [text]
    choices, at = [], 0
    for word in words[:-1]:
        at += len(word.text)
        upper, lower = map(_width, lines := [text[:at].rstrip(), text[at:]])
        if max(upper, lower) <= COLUMNS:
            choices.append((abs(upper - lower) + max(word.cost, _AFTER_SENTENCE), lines))
    return min(choices)[1]


def _words(text: str, level: int = 0) -> Iterator[str]:
    """Split where a line may end. What is still wider than a line is split at a further level."""
    cuts = (at for at in range(1, len(text)) if _may_break(text, at, level))
    for start, end in pairwise([0, *cuts, len(text)]):
        part = text[start:end]
        yield from _words(part, level + 1) if _width(part.rstrip()) > COLUMNS else [part]


def _may_break(text: str, at: int, level: int) -> bool:
    """Tell whether a line may start at ``at``. Level 1 allows any space, and 2 any character."""
    before, after = text[at - 1], text[at]
    if before == " ":  # French has spaces inside its punctuation
        is_alone = after in "!?:;»%" and not text[at + 1 : at + 2].isalnum()
        return level > 0 or not (is_alone or text[max(0, at - 3) : at].strip() == "«")
    if after == " " or not _columns(after):
        return False
    return level > 1 or (
        (_is_unspaced(before) or _is_unspaced(after))
        and before not in _NEVER_LAST
        and after not in _NEVER_FIRST
        and unicodedata.combining(before) != _VIRAMA
        and unicodedata.category(before) not in ("Ps", "Pi")
        and unicodedata.category(after) not in ("Pe", "Pf", "Po")
    )


def _break_cost(word: str, following: str) -> int:
    if (bare := word.rstrip()).rstrip("\"'”»)」』").endswith(_FULL_STOPS):
        return _AFTER_SENTENCE
    if unicodedata.category(bare[-1]).startswith("P"):
        return _AFTER_CLAUSE
    # A Japanese phrase usually ends in hiragana, and the next starts in another script.
    ends_phrase = "ぁ" <= word[-1] <= "ん" and not "ぁ" <= following[0] <= "ん"
    return _AT_SPACE if bare != word or ends_phrase else _ELSEWHERE


def _width(text: str) -> int:
    return sum(map(_columns, text))


@cache
def _columns(character: str) -> int:
    if unicodedata.category(character) in ("Mn", "Mc", "Me", "Cf"):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1


@cache
def _is_unspaced(character: str) -> bool:
    return unicodedata.name(character, "").startswith(_UNSPACED)
