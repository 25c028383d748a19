"""The ``[work]`` section of ``node.toml`` (see ``docs/volunteering/work.md``)."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta

from p2pfleet.config.toml_file import Mistakes, checked, checked_peers
from p2pfleet.core.model.choice import PUBLISHERS_MAX, Choice, Weight
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.labels import SUBJECTS

_Peer = Annotated[str, Meta(max_length=80)]
_Peers = Annotated[tuple[_Peer, ...], Meta(max_length=PUBLISHERS_MAX)]
_Subjects = Annotated[tuple[Literal[SUBJECTS], ...], Meta(max_length=len(SUBJECTS))]  # type: ignore[valid-type]

_KEYS: dict[str, Any] = {
    "strangers": bool,
    "allow": _Peers,
    "deny": _Peers,
    "subjects": _Subjects,
    "not_subjects": _Subjects,
    "shares": Annotated[dict[_Peer, Weight], Meta(max_length=PUBLISHERS_MAX)],
}


def checked_work(table: Mapping[str, Any], mistakes: Mistakes) -> Choice:
    """What the section says; what is wrong with it becomes mistakes."""
    values = checked(table, _KEYS, mistakes, "work.")
    weights: dict[str, int] = values.get("shares", {})
    choice = Choice(
        strangers=values.get("strangers", True),
        allow=checked_peers(values.get("allow", ()), "work.allow", mistakes),
        deny=checked_peers(values.get("deny", ()), "work.deny", mistakes),
        subjects=values.get("subjects", ()),
        not_subjects=values.get("not_subjects", ()),
        shares=tuple(
            (peer, weight)
            for text, weight in weights.items()
            for peer in checked_peers((text,), "work.shares", mistakes)
        ),
    )
    for peer in sorted({*choice.allow} & {*choice.deny}):
        mistakes.add("work.deny", f"{peer_text(peer)} is also in work.allow; remove one")
    for word in sorted({*choice.subjects} & {*choice.not_subjects}):
        mistakes.add("work.not_subjects", f"{word} is also in work.subjects; remove one")
    return choice


def work_document(choice: Choice) -> dict[str, Any]:
    """The same as the file could have said it."""
    return {
        "strangers": choice.strangers,
        "allow": [peer_text(peer) for peer in choice.allow],
        "deny": [peer_text(peer) for peer in choice.deny],
        "subjects": list(choice.subjects),
        "not_subjects": list(choice.not_subjects),
        "shares": {peer_text(peer): weight for peer, weight in choice.shares},
    }
