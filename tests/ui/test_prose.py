"""A project's Markdown as the tree that the dashboard draws."""

import json

import pytest

from p2pfleet.core.wire.messages import ABOUT_MAX
from p2pfleet.ui.prose import elements


def test_markdown_becomes_elements_and_everything_else_text():
    text = "# Birds\n\n## Why\n\n3. a  \nb & <i>c</i>\n\n---\n\n[x](https://a.test 'Resume') *y*"

    assert elements(text, "Birds") == [
        ["h4", {}, "Why"],
        ["ol", {"start": "3"}, "\n", ["li", {}, "a", ["br", {}], "\nb & <i>c</i>"], "\n"],
        ["hr", {}],
        ["p", {}, ["a", {"href": "https://a.test"}, "x"], " ", ["em", {}, "y"]],
    ]


@pytest.mark.parametrize(
    "text",
    [
        "*" * 1990 + "a" + "*" * 1990,
        "> " * 1990 + "a",
        f"{'[a] ' * 500}\n\n[a]: https://a.test/{'b' * 1900}",
        "|a" * 100 + "\n" + "|-" * 100 + "\n" + "a\n" * 100,
    ],
    ids=["emphasis", "quotes", "references", "table"],
)
def test_a_text_of_the_greatest_length_gives_a_small_and_shallow_tree(text):
    def depth(node):
        return 1 + max(map(depth, node), default=0) if isinstance(node, list) else 0

    assert len(text) <= ABOUT_MAX
    assert depth(elements(text, "")) < 30
    assert len(json.dumps(elements(text, ""))) < 100_000
