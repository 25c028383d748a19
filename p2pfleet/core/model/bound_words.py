"""Word an error bound for its reader, by filling in the ``template`` of a basis."""

from collections.abc import Mapping
from string import Template
from typing import Any

ROW_WORD = "${row}"


def worded(
    basis: Mapping[str, Any], noun: str | None = None, *, own: bool = True, caught: bool = False
) -> str:
    """Return the sentence of ``basis``. Reports include it, so released formats depend on it.

    Args:
        noun: What the user of a table calls a row. It also leaves out the gap in logits.
        own: The reader is the publisher.
        caught: Volunteers were caught, perhaps with wrong answers that the audits do not count.
    """
    gap = f"within a gap of {basis['token_gap']:g} logits of the best"
    tied = "where two tokens are almost tied, either counts as right"
    return Template(basis["template"]).substitute(
        row=noun or "row",
        here="here" if own else "by the publisher",
        these="the table's" if noun else "these",
        none_wrong="" if caught else ", none wrong",
        gap=tied if noun else f"an answer counts as right if each token is {gap}",
    )


def sentence_of(template: str, token_gap: float) -> str:
    """Return the ``sentence`` of a basis."""
    return worded({"template": template, "token_gap": token_gap})
