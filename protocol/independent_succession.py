"""``succession.md``, implemented from the chapter alone. Imports nothing from p2pfleet."""

from __future__ import annotations

import base64
import hashlib
import re
from typing import Any

from independent import decode, network_id, open_sealed, sha

Body = dict[str, Any]
State = tuple[list[Body], Body | None]
"""A node's chain and its description."""


def _opened(sealed: Body) -> Body:
    return open_sealed(sealed) | {"hash": sha(bytes.fromhex(sealed["body"]))}


def _promise(key: str) -> str:
    digest = hashlib.sha256(b"p2pfleet-recovery-1:" + bytes.fromhex(key)).digest()
    return base64.b32encode(digest).decode().lower()[:26]


def _owner(network: Body, chain: list[Body]) -> str:
    return str([network["owner"], *(one["key"] for one in chain if one["kind"] != "appoint")][-1])


def _faults(network: Body, chain: list[Body]) -> list[str]:
    named, found = re.fullmatch(r".*\.r([a-z2-7]{26})", network["name"]), []
    for at, change in enumerate(chain):
        before = chain[:at]
        kinds = [one["kind"] for one in before]
        if change["network"] != network_id(**network):
            found.append("network")
        if change["kind"] == "recover":
            by_name = not before and named is not None and named[1] == _promise(change["signer"])
            by_appointment = kinds[-1:] == ["appoint"] and before[-1]["key"] == change["signer"]
            found += ["recovery"] * (not by_name and not by_appointment)
        elif change["signer"] != _owner(network, before):
            found.append("signer")
        if change["kind"] == "appoint" and (named or "appoint" in kinds):
            found.append("appointed")
        if [*kinds[-8:], change["kind"]] == ["replace"] * 9:
            found.append("length")
        if change["key"] in (network["owner"], *(one["key"] for one in before)):
            found.append("repeated")
    return found


def _supersedes(offered: list[Body], held: list[Body]) -> bool:
    def appointed(chain: list[Body]) -> list[str]:
        return [one["key"] for one in chain if one["kind"] == "appoint"]

    def generation(chain: list[Body]) -> int:
        return sum(one["sequence"] for one in chain if one["kind"] == "recover")

    extends = offered != held and offered[: len(held)] == held
    same_key = appointed(offered) == appointed(held)
    return extends or (same_key and generation(offered) > generation(held))


def receive(network: Body, state: State, encoding: str) -> tuple[str, State]:
    """Return the verdict on a Succession or a delivered description, and the state after it."""
    message = decode(bytes.fromhex(encoding), "message")
    description = _opened(message.get("description") or message["sealed"])
    offered = [_opened(one) for one in message.get("changes", ())]
    faults = ["network"] * (description["network"] != network_id(**network))
    faults += _faults(network, offered)
    if offered and description["owner"] != _owner(network, offered):
        faults.append("end")
    if faults:
        return f"reject {faults[0]}", state
    chain, held = state
    advanced = _supersedes(offered, chain)
    chain = offered if advanced else chain
    if description["owner"] != _owner(network, chain):
        return "ignore owner" if chain else "reject owner", state
    if (
        not held
        or held["owner"] != description["owner"]
        or held["sequence"] < description["sequence"]
    ):
        return "accept", (chain, description)
    return ("accept", (chain, held)) if advanced else ("ignore stale", state)
