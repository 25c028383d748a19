"""The basis as format 2 reports word it, which ``verify`` must reproduce byte for byte."""

from collections.abc import Mapping
from typing import Any

from p2pfleet.core.model.job import FixedQuorum, StopRule

FORMAT = 2


def can_state(basis: Mapping[str, Any]) -> bool:
    """Return whether this wording leaves out nothing that the writer of a signed basis knew."""
    return "skipped" not in basis


def sentence(stop: StopRule, basis: Mapping[str, Any]) -> str:
    """Return the sentence for the counts of a ``basis_view``."""
    if not isinstance(stop, FixedQuorum):
        votes = f"the assumption that at most {stop.faulty_ppm / 10_000:g} % of votes are faulty"
    elif stop.quorum == 1:
        votes = "the word of one stranger alone"
    else:
        votes = f"a quorum of {stop.quorum} strangers alone"
    if not basis["settled"]:
        return "no result is settled yet"
    if not basis["executed"]:
        return f"no audit is recorded: the results rest on {votes}"
    found = f"{basis['wrong']:,} wrong and replaced" if basis["wrong"] else "none wrong"
    if basis["wrong"] and basis["checked"]:
        found = f"at least {found}"
    if basis["near"]:
        found += f", {basis['near']:,} different only as processors may differ"
    text = f"{basis['executed']:,} of {basis['settled']:,} units re-executed here, {found}"
    share = basis["wrong_share_max"]
    if share == 0:
        return f"{text}: every result is the publisher's own or was checked against it"
    if share is None:
        return f"{text}: too few to bound the error, so the others rest on {votes}"
    text += f": under {100 * share:g} % are wrong, with 95 % confidence"
    if basis["unaudited"]:
        text += f"; that includes {basis['unaudited']:,} units that rest on {votes}"
    return text
