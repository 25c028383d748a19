"""Read and write ``network.toml``: parameters, bootstrap addresses and owner-signed data."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from p2pfleet.config.addresses import check_addresses, check_bootstrap
from p2pfleet.config.toml_file import (
    ConfigError,
    Mistakes,
    checked,
    checked_peers,
    quoted,
    read_toml,
    write_file,
)
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.capability import Version
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import (
    MAX_PUZZLE_BITS,
    MAX_VOTES_A_SUBNET,
    MEMBER_PAGES,
    MEMBERS_A_PAGE,
    NetworkFile,
    NetworkParameters,
    SignedPage,
    SignedRequirement,
)
from p2pfleet.core.wire.messages import KEY_CHANGES_MAX
from p2pfleet.system.files import exposure, restrict_command

NETWORK_FILE = "network.toml"
MAX_BOOTSTRAP = 256

_NAME = r"^[a-z0-9][a-z0-9.-]*\Z"
_NAME_CHARS = 64
_NETWORK_KEYS: dict[str, Any] = {
    "name": Annotated[str, Meta(min_length=1, max_length=_NAME_CHARS, pattern=_NAME)],
    "bootstrap": Annotated[tuple[str, ...], Meta(max_length=MAX_BOOTSTRAP)],
    "parameters": dict[str, Any],
    "requirement": dict[str, Any],
    "succession": dict[str, Any],
    "swarm_key": Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")],
    "members_key": Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")],
    "members": Annotated[tuple[dict[str, Any], ...], Meta(max_length=MEMBER_PAGES)],
}
_PARAMETER_KEYS: dict[str, Any] = {
    "testnet": bool,
    "owner": Annotated[str, Meta(max_length=80)],
    "puzzle_bits": Annotated[int, Meta(ge=0, le=MAX_PUZZLE_BITS)],
    "votes_a_subnet": Annotated[int, Meta(ge=0, le=MAX_VOTES_A_SUBNET)],
    "closed": bool,
}
_REQUIREMENT_KEYS: dict[str, Any] = {
    "onnxruntime": Version,
    "sequence": Annotated[int, Meta(ge=0, lt=2**53)],
    "issued_ms": Annotated[int, Meta(ge=0, lt=2**53)],
    "signature": Annotated[str, Meta(pattern=r"^[0-9a-f]{128}\Z")],
}
_PAGE_KEYS: dict[str, Any] = {
    "page": Annotated[int, Meta(ge=0, lt=MEMBER_PAGES)],
    "sequence": Annotated[int, Meta(ge=0, lt=2**53)],
    "issued_ms": Annotated[int, Meta(ge=0, lt=2**53)],
    "signature": Annotated[str, Meta(pattern=r"^[0-9a-f]{128}\Z")],
    "entries": Annotated[
        tuple[Annotated[tuple[str, ...], Meta(min_length=1, max_length=3)], ...],
        Meta(max_length=MEMBERS_A_PAGE),
    ],
}
_SUCCESSION_KEYS: dict[str, Any] = {
    "key": Annotated[str, Meta(max_length=80)],
    "changes": Annotated[
        tuple[Annotated[str, Meta(pattern=r"^([0-9a-f]{2})+\Z")], ...],
        Meta(min_length=1, max_length=KEY_CHANGES_MAX),
    ],
}
_REMOVED = "removed"


def check_network_name(name: str) -> None:
    """Raise :class:`P2pfleetError` if a network cannot be called ``name``."""
    if len(name) > _NAME_CHARS or not re.match(_NAME, name):
        raise usage_error(
            f"{name!r:.80} is not a network name.",
            f"Use up to {_NAME_CHARS} lowercase letters, digits, dots and dashes, as in: our-lab",
        )


def load_network(path: Path) -> NetworkFile:
    """The network in ``path``. Raises :class:`ConfigError` with every mistake in it."""
    text, table = read_toml(path)
    mistakes = Mistakes(text)
    values = checked(table, _NETWORK_KEYS, mistakes)
    parameters = checked(values.get("parameters", {}), _PARAMETER_KEYS, mistakes, "parameters.")
    check_addresses(values.get("bootstrap", ()), "bootstrap", check_bootstrap, mistakes)
    if "name" not in table:
        mistakes.add("name", "is missing; every network needs a name")
    if "owner" in parameters:
        (parameters["owner"],) = checked_peers(
            (parameters["owner"],), "parameters.owner", mistakes
        ) or (None,)
    requirement = None
    if "requirement" in values:
        owned = "owner" in values.get("parameters", {})
        requirement = _requirement(values["requirement"], owned, mistakes)
    succession = _succession(values["succession"], mistakes) if "succession" in values else {}
    closed = parameters.get("closed", False)
    if closed and "owner" not in values.get("parameters", {}):
        mistakes.add("parameters.closed", "a closed network needs an owner to sign its member list")
    pages = tuple(_page(one, mistakes) for one in values.get("members", ()))
    for key in ("members", "swarm_key", "members_key"):
        if key in table and not closed:
            mistakes.add(key, "applies only to closed networks, and this one is open")
    if "swarm_key" in values and exposure(path):
        command = restrict_command(path)
        mistakes.add(
            "swarm_key", f"is a secret, but other users can access the file; run: {command}"
        )
    if mistakes.found:
        raise ConfigError(
            str(path), mistakes.found, "Fix the file, or ask the network's operator for a copy."
        )
    return NetworkFile(
        NetworkParameters(values["name"], **parameters),
        values.get("bootstrap", ()),
        requirement,
        tuple(page for page in pages if page is not None),
        bytes.fromhex(values["swarm_key"]) if "swarm_key" in values else None,
        members_key=bytes.fromhex(values["members_key"]) if "members_key" in values else None,
        **succession,
    )


def _complete(
    table: Mapping[str, Any], keys: Mapping[str, Any], name: str, mistakes: Mistakes, what: str = ""
) -> dict[str, Any]:
    """Return the values of a section that needs all its keys; nothing if it has a mistake there."""
    values = checked(table, keys, mistakes, f"{name}.")
    if missing := [key for key in keys if key not in table]:
        mistakes.add(name, f"{what}lacks {', '.join(missing)}")
    return values if len(values) == len(keys) else {}


def _succession(table: Mapping[str, Any], mistakes: Mistakes) -> dict[str, Any]:
    if not (values := _complete(table, _SUCCESSION_KEYS, "succession", mistakes)):
        return {}
    (key,) = checked_peers((values["key"],), "succession.key", mistakes) or (None,)
    return {"successor": key, "changes": tuple(map(bytes.fromhex, values["changes"]))}


def _page(table: Mapping[str, Any], mistakes: Mistakes) -> SignedPage | None:
    if not (values := _complete(table, _PAGE_KEYS, "members", mistakes, "a page ")):
        return None
    peers = checked_peers([row[0] for row in values["entries"]], "members.entries", mistakes)
    if len(peers) < len(values["entries"]):
        return None
    entries = []
    for peer, (_, *rest) in zip(peers, values["entries"], strict=True):
        if len(rest) == 2 and rest[1] != _REMOVED:
            mistakes.add("members.entries", f"the third element of an entry must be {_REMOVED!r}")
        entries.append((peer, rest[0] if rest else "", len(rest) < 2))
    return SignedPage(
        values["page"],
        values["sequence"],
        values["issued_ms"],
        tuple(entries),
        bytes.fromhex(values["signature"]),
    )


def _requirement(
    table: Mapping[str, Any], owned: bool, mistakes: Mistakes
) -> SignedRequirement | None:
    values = _complete(table, _REQUIREMENT_KEYS, "requirement", mistakes)
    if not owned:
        mistakes.add("requirement", "needs an owner's signature, but the network has no owner")
    if not values:
        return None
    return SignedRequirement(**{**values, "signature": bytes.fromhex(values["signature"])})


def save_network(path: Path, network: NetworkFile) -> None:
    """Write ``network`` to ``path``, durably: a reader sees the old or the new file, never half."""
    lines = [
        "# A p2pfleet network. Changing the name or a parameter makes it a different network.",
        "# The bootstrap addresses are only entry points and can be changed freely.",
        f"name = {quoted(network.parameters.name)}",
        "bootstrap = [",
        *(f"    {quoted(address)}," for address in network.bootstrap),
        "]",
    ]
    if network.swarm_key is not None:
        lines += [
            "",
            "# Secret: every connection is encrypted with this key. Share it only with members.",
            f"swarm_key = {quoted(network.swarm_key.hex())}",
        ]
    if network.members_key is not None:
        lines += [
            "# Secret: this key opens the project's jobs. Do not give this file to a host.",
            f"members_key = {quoted(network.members_key.hex())}",
        ]
    lines += [
        "",
        "[parameters]",
        f"testnet = {'true' if network.parameters.testnet else 'false'}",
        f"puzzle_bits = {network.parameters.puzzle_bits}",
        f"votes_a_subnet = {network.parameters.votes_a_subnet}",
    ]
    if network.parameters.owner is not None:
        lines.append(f"owner = {quoted(peer_text(network.parameters.owner))}")
    if network.parameters.closed:
        lines.append("closed = true")
    if network.successor is not None:
        lines += [
            "",
            "# The key that has replaced the owner's, and the signed changes that lead to it.",
            "[succession]",
            f"key = {quoted(peer_text(network.successor))}",
            "changes = [",
            *(f"    {quoted(change.hex())}," for change in network.changes),
            "]",
        ]
    if network.requirement is not None:
        lines += [
            "",
            "# Signed by the owner ('p2pfleet network require'); manual edits are rejected.",
            "# A node with an older onnxruntime does not run untrusted jobs.",
            "[requirement]",
            f"onnxruntime = {quoted(network.requirement.onnxruntime)}",
            f"sequence = {network.requirement.sequence}",
            f"issued_ms = {network.requirement.issued_ms}",
            f"signature = {quoted(network.requirement.signature.hex())}",
        ]
    for page in network.pages:
        lines += [
            "",
            "# Signed by the owner ('p2pfleet network members').",
            "[[members]]",
            f"page = {page.page}",
            f"sequence = {page.sequence}",
            f"issued_ms = {page.issued_ms}",
            f"signature = {quoted(page.signature.hex())}",
            "entries = [",
            *(f"    [{_entry(*entry)}]," for entry in page.entries),
            "]",
        ]
    write_file(path, "\n".join(lines) + "\n")


def _entry(peer: PeerId, name: str, admitted: bool) -> str:
    texts = [peer_text(peer), *([name] if name or not admitted else [])]
    return ", ".join(map(quoted, texts if admitted else [*texts, _REMOVED]))
