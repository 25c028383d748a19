"""Vectors for ``succession.md``: key changes, and the description that is in force after them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from canonical import untagged, verdict_text
from msgspec.structs import replace
from samples import DESCRIPTION, ISSUED_MS, OWNED_NETWORK, OWNER

from p2pfleet.core import events as ev
from p2pfleet.core.inbound import message_event
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.network import NetworkParameters, network_id, network_terms, with_recovery
from p2pfleet.core.state.peers.succession import judge_description
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import SEQUENCE_MAX, Deliver, KeyChange, Succession
from p2pfleet.runtime.crypto.signing import Signer, open_sealed

_NAMES = ("next", "later", "thief", "recovery", "false", *"abcdefghi")
KEYS = {"first": OWNER} | {name: Signer(sha256(f"succession {name}".encode())) for name in _NAMES}
NAMED = replace(OWNED_NETWORK, name=with_recovery("vectors", KEYS["recovery"].peer))
PLAIN = OWNED_NETWORK

# A change is "signer kind key [sequence]". A state is its changes, and "signer sequence" of its
# description.
PLANNED, STOLEN = "first replace next", "first replace thief"
ADDED, FALSE = "first appoint recovery", "first appoint false"
RECOVERED, AGAIN = "recovery recover next 5", "recovery recover later 6"
MOST = f"thief {SEQUENCE_MAX}"
EIGHT = [f"{a} replace {b}" for a, b in zip(("first", *"abcdefg"), "abcdefgh", strict=True)]
NOTHING, START = None, ["first 1"]

CASES: tuple[tuple[str, str, NetworkParameters, list[str] | None, list[str]], ...] = (
    ("a replacement", "accept", PLAIN, START, [PLANNED, "next 0"]),
    ("a replacement, for a newcomer", "accept", PLAIN, NOTHING, [PLANNED, "next 0"]),
    ("a replacement after the largest sequence", "accept", PLAIN, [f"first {SEQUENCE_MAX}"],
     [PLANNED, "next 0"]),
    ("the new key's next description", "accept", PLAIN, [PLANNED, "next 1"], [PLANNED, "next 2"]),
    ("the same again", "ignore stale", PLAIN, [PLANNED, "next 1"], [PLANNED, "next 1"]),
    ("a description by the replaced key", "ignore owner", PLAIN, [PLANNED, "next 1"], ["first 9"]),
    ("a later replacement by the replaced key", "ignore owner", PLAIN, [PLANNED, "next 1"],
     [STOLEN, "thief replace a", "a 9"]),
    ("a recovery key appointed by the replaced key", "ignore owner", PLAIN, [PLANNED, "next 1"],
     [FALSE, "false recover thief 5", MOST]),
    ("eight replacements", "accept", PLAIN, START, [*EIGHT, "h 0"]),
    ("nine replacements", "reject length", PLAIN, START, [*EIGHT, "h replace i", "i 0"]),
    ("a recovery after eight of them", "accept", NAMED, [*EIGHT, "h 0"], [RECOVERED, "next 0"]),
    ("a replacement by a stranger", "reject signer", PLAIN, START, ["thief replace a", "a 0"]),
    ("a return to an earlier key", "reject repeated", PLAIN, START,
     [PLANNED, "next replace first", "first 0"]),
    ("a description not by the last key", "reject end", PLAIN, START, [PLANNED, "thief 0"]),
    ("a recovery", "accept", NAMED, [f"first {SEQUENCE_MAX}"], [RECOVERED, "next 0"]),
    ("a recovery after the thief's replacement", "accept", NAMED, [STOLEN, MOST],
     [RECOVERED, "next 0"]),
    ("the thief's replacement after a recovery", "ignore owner", NAMED, [RECOVERED, "next 0"],
     [STOLEN, MOST]),
    ("a second recovery", "accept", NAMED, [RECOVERED, "next replace thief", MOST],
     [AGAIN, "later 0"]),
    ("the first recovery after the second", "ignore owner", NAMED, [AGAIN, "later 0"],
     [RECOVERED, "next replace thief", MOST]),
    ("a second recovery key where the name has one", "reject appointed", NAMED, NOTHING,
     [FALSE, "first 2"]),
    ("a recovery by the owner's key", "reject recovery", NAMED, NOTHING,
     [f"first recover thief {SEQUENCE_MAX}", MOST]),
    ("a recovery without a recovery key", "reject recovery", PLAIN, START, [RECOVERED, "next 0"]),
    ("a recovery out of place", "reject recovery", NAMED, START, [STOLEN, RECOVERED, "next 0"]),
    ("an added recovery key", "accept", PLAIN, ["first 5"], [ADDED, "first 1"]),
    ("a description from a node that lacks it", "accept", PLAIN, [ADDED, "first 1"], ["first 2"]),
    ("a second added recovery key", "reject appointed", PLAIN, START, [ADDED, FALSE, "first 2"]),
    ("a competing added recovery key", "ignore owner", PLAIN, [ADDED, "first 1"],
     [FALSE, f"false recover thief {SEQUENCE_MAX}", MOST]),
    ("a replacement that leaves out the added key", "ignore owner", PLAIN, [ADDED, "first 1"],
     [STOLEN, "thief replace a", "a 0"]),
    ("a recovery by another key than the added one", "reject recovery", PLAIN, START,
     [ADDED, "false recover thief 5", MOST]),
    ("a recovery by the added key", "accept", PLAIN, [ADDED, STOLEN, MOST],
     [ADDED, RECOVERED, "next 0"]),
    ("a recovery by the added key, for a node that was offline", "accept", PLAIN, START,
     [ADDED, RECOVERED, "next 0"]),
    ("the limit: the thief's recovery key came first", "ignore owner", PLAIN, [FALSE, "first 1"],
     [ADDED, RECOVERED, "next 0"]),
)  # fmt: skip


def _message(network: NetworkParameters, state: Sequence[str]) -> Deliver | Succession:
    changes = []
    for signer, kind, key, *sequence in map(str.split, state[:-1]):
        fields: Any = (KEYS[signer].peer, kind, KEYS[key].peer, ISSUED_MS, *map(int, sequence))
        changes.append(KEYS[signer].seal(KeyChange(network_id(network), *fields)))
    name, number = state[-1].split()
    body = replace(
        DESCRIPTION, network=network_id(network), owner=KEYS[name].peer, sequence=int(number)
    )
    sealed = KEYS[name].seal(body)
    return Succession(tuple(changes), sealed, None) if changes else Deliver(sealed)


def _cases() -> Iterable[tuple[str, str, NetworkParameters, Any, Any]]:
    for about, expected, network, held, offered in CASES:
        yield about, expected, network, held and _message(network, held), _message(network, offered)
    planned: Any = _message(PLAIN, [PLANNED, "next 0"])
    foreign: Any = _message(NAMED, [PLANNED, "next 0"])
    yield "a change of another network", "reject network", PLAIN, None, replace(
        planned, changes=foreign.changes
    )  # fmt: skip


def succession() -> Iterable[dict[str, Any]]:
    """A node that has accepted ``held`` gets ``offered``; both are stream messages."""
    for about, expected, network, held, offered in _cases():
        terms, state = network_terms(network), None
        for message in filter(None, (held, offered)):
            event = message_event(OWNER.peer, message, open_sealed)
            assert isinstance(event, ev.DescriptionReceived)
            chain = () if state is None else state.changes
            verdict, state = judge_description(
                event.description, state, chain, terms.id, terms.owner, terms.recovery
            )
        assert verdict_text(verdict, expected.split()[-1]) == expected, about
        yield {
            "about": about,
            "network": untagged(network),
            "network_id": terms.id.hex(),
            "held": held and encode(held).hex(),
            "offered": encode(offered).hex(),
            "verdict": expected,
            "description": state and state.sealed.hash.hex(),
            "changes": [one.sealed.hash.hex() for one in (state.changes if state else ())],
        }
