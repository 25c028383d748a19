"""The check of ``tests/complexity.py`` notices each way in which the exceptions could grow."""

import pytest

from tests.complexity import CEILING, above_ceiling, faults


def test_conditions_and_comprehensions_count_and_the_ceiling_itself_is_allowed(tmp_path):
    terms = " and ".join("x" * (CEILING - 2))
    method = "    def {}(x):\n        if {}:\n            return [y for y in x if y]\n".format
    (tmp_path / "a.py").write_text(
        f"class A:\n{method('at', terms)}{method('over', f'y or {terms}')}"
    )
    assert above_ceiling(tmp_path) == {"a.py::A.over": CEILING + 1}


@pytest.mark.parametrize(
    ("found", "listed", "words"),
    [
        ({"f": 30, "g": 21}, {"f": 30}, "g has 21 branches"),
        ({"f": 31}, {"f": 30}, "f has 31 branches"),
        ({"f": 25}, {"f": 30}, "f has become simpler"),
        ({}, {"f": 30}, "f has become simpler"),
        ({"f": 30, "g": 21}, {"f": 30, "g": 21}, "add up to 51"),
    ],
)
def test_the_list_can_only_shrink(found, listed, words):
    assert faults({"f": 30}, {"f": 30}, 30) == []
    (fault,) = faults(found, listed, 30)
    assert words in fault
