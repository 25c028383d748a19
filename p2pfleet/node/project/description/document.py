"""A project as a value, and its JSON document (``protocol/projects.md``).

Format 1 holds a description by the project's first key. Format 2 adds key changes.
"""

import time
from dataclasses import dataclass
from typing import Annotated, Any, Literal, cast

import msgspec
from msgspec.structs import asdict, replace

from p2pfleet.config.addresses import check_bootstrap
from p2pfleet.core.errors import Accept, Malformed, Verdict
from p2pfleet.core.model.ids import NetworkId, PeerId, parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters, network_id, network_terms
from p2pfleet.core.rules.hosts import Host, hosts_in, without_hosts
from p2pfleet.core.rules.required import Required, required_in
from p2pfleet.core.state.peers.succession import appointed, judge_description, retired
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import KEY_CHANGES_MAX, Description, KeyChange, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import (
    KeyChain,
    VerifiedDescription,
    VerifiedKeyChange,
    with_changes,
)
from p2pfleet.node.project.description.release import release_in, without_release
from p2pfleet.ports.replies.node import DescriptionView, ProjectView

PROJECT_FILE = "project.json"
KEYS_FILE = "keys.json"
MAX_DOCUMENT_BYTES = 64 * 1024
FINGERPRINT_DIGITS = 32

_Signature = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{128}\Z")]


class NetworkText(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An owned network's parameters in JSON."""

    name: str
    testnet: bool
    owner: str
    puzzle_bits: int
    votes_a_subnet: int
    closed: bool

    @classmethod
    def of(cls, parameters: NetworkParameters) -> NetworkText:
        assert parameters.owner is not None
        return cls(**_changed(parameters, owner=peer_text(parameters.owner)))

    def parameters(self) -> NetworkParameters:
        """Raises :class:`Malformed`, ``ValueError`` or ``OverflowError``."""
        found = NetworkParameters(**_changed(self, owner=parse_peer(self.owner)))
        checked: NetworkParameters = decode(encode(found), NetworkParameters, MAX_FRAME_BYTES)
        return checked


class ChangeText(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A signed key change in JSON."""

    signer: str
    kind: Literal["replace", "appoint", "recover"]
    key: str
    issued_ms: int
    sequence: int
    revoked: tuple[str, ...]
    signature: _Signature

    @classmethod
    def of(cls, verified: VerifiedKeyChange) -> ChangeText:
        one, signature = verified.change, verified.sealed.signature.hex()
        signer, key, revoked = peer_text(one.signer), peer_text(one.key), _texts(one.revoked)
        return cls(signer, one.kind, key, one.issued_ms, one.sequence, tuple(revoked), signature)

    def sealed(self, network: NetworkId) -> Sealed:
        """Raises :class:`Malformed`, ``ValueError`` or ``OverflowError``."""
        signer, key = parse_peer(self.signer), parse_peer(self.key)
        revoked = tuple(map(parse_peer, self.revoked))
        body = KeyChange(network, signer, self.kind, key, self.issued_ms, self.sequence, revoked)
        return Sealed(encode(body), signer, bytes.fromhex(self.signature))


class _Description(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    sequence: int
    issued_ms: int
    name: str
    purpose: str
    contact: str
    publishers: tuple[str, ...]
    addresses: tuple[str, ...]
    page: str
    download_mb: int
    memory_mb: int


class _Document(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    format: Literal["p2pfleet-project/1", "p2pfleet-project/2"]
    network: NetworkText
    description: _Description
    signature: _Signature
    changes: Annotated[tuple[ChangeText, ...], msgspec.Meta(max_length=KEY_CHANGES_MAX)] = ()
    parting: dict[str, Any] | None = None  # in some stored files; it has no effect

    def __post_init__(self) -> None:
        if self.format.endswith("2") != bool(self.changes):
            raise ValueError("key changes belong in format 2, which needs at least one")


@dataclass(frozen=True)
class Project:
    """A network's parameters, with a description that the network's current owner signed."""

    parameters: NetworkParameters
    verified: VerifiedDescription

    @property
    def description(self) -> Description:
        return self.verified.description

    @property
    def trustable(self) -> frozenset[PeerId]:
        """Its publishers, without keys that it has replaced."""
        return frozenset(self.description.publishers).difference(self.retired)

    @property
    def changes(self) -> KeyChain:
        return self.verified.changes

    @property
    def addresses(self) -> tuple[str, ...]:
        """The description's addresses, without the entries that name a release or a host."""
        return without_hosts(without_release(self.description.addresses))

    @property
    def hosts(self) -> tuple[Host, ...]:
        """The peers that keep the project's jobs and serve its page."""
        return hosts_in(self.description.addresses)

    @property
    def page_is_hosted(self) -> bool:
        """Whether one of the hosts serves the page that the link names."""
        return any(one.page == self.description.page for one in self.hosts)

    @property
    def release(self) -> str:
        """The version of p2pfleet that the owner runs; empty if the description names none."""
        return release_in(self.description.addresses)

    @property
    def required(self) -> Required:
        """The lowest versions that may compute for it."""
        return required_in(self.description.addresses)

    @property
    def retired(self) -> tuple[PeerId, ...]:
        """The project's earlier keys, oldest first."""
        assert self.parameters.owner is not None
        return retired(self.parameters.owner, self.changes)

    @property
    def recovery(self) -> Literal["link", "added"] | None:
        """Whether the link commits to a recovery key, or one was added later."""
        if network_terms(self.parameters).recovery:
            return "link"
        return None if appointed(self.changes) is None else "added"

    @property
    def network(self) -> NetworkFile:
        """The network, with the description's addresses as its bootstrap addresses.

        It has the key changes only if the key was replaced.
        """
        usable = (one for one in self.description.addresses if check_bootstrap(one) is None)
        network = NetworkFile(self.parameters, tuple(usable))
        if not self.retired:
            return network
        changes = tuple(encode(one.sealed) for one in self.changes)
        return replace(network, successor=self.description.owner, changes=changes)

    @property
    def fingerprint(self) -> str:
        """The first 128 bits of the network id, which is a hash over the first owner's key."""
        return self.description.network.hex()[:FINGERPRINT_DIGITS]

    @property
    def link(self) -> str:
        """What a volunteer gives to ``p2pfleet join``."""
        return f"{self.description.page}#{self.fingerprint}"

    @property
    def document(self) -> bytes:
        """The content of ``project.json`` in a data folder."""
        document = _Document(
            "p2pfleet-project/2" if self.changes else "p2pfleet-project/1",
            NetworkText.of(self.parameters),
            *_signed(self.verified),
            tuple(map(ChangeText.of, self.changes)),
        )
        return msgspec.json.format(msgspec.json.encode(document)) + b"\n"

    def updated(self, offered: Project) -> Project:
        """Return what a node that holds this project holds after it was ``offered`` another."""
        _, found = _judged(self.parameters, offered.verified, self.verified)
        assert found is not None
        return Project(self.parameters, found)

    def view(self) -> ProjectView:
        """Return the project as ``status`` and ``--json`` show it."""
        return {
            **cast("DescriptionView", _fields(self.description)),
            "addresses": list(self.addresses),
            "hosts": [{"peer": peer_text(one.peer), "page": one.page} for one in self.hosts],
            "release": self.release,
            "requirement": asdict(self.required) if self.required else None,
            "link": self.link,
            "fingerprint": self.fingerprint,
            "owner": peer_text(self.description.owner),
            "closed": self.parameters.closed,
            "recovery": self.recovery,
            "retired_keys": _texts(self.retired),
            "key_changes": [
                {"kind": one.kind, "key": peer_text(one.key), "issued_ms": one.issued_ms}
                for one in (verified.change for verified in self.changes)
            ],
        }


def key_change_text(view: ProjectView) -> str:
    """Say how the key of a project, given as its view, last changed; empty if it never did."""
    changes = [one for one in view.get("key_changes", ()) if one["kind"] != "appoint"]
    if not changes:
        return ""
    last = changes[-1]
    how = "by the recovery key" if last["kind"] == "recover" else "by the previous key"
    # The signer chose the time, and Windows cannot format one after the year 3000.
    day = time.strftime("%Y-%m-%d", time.gmtime(min(last["issued_ms"] // 1000, 2**34)))
    return f"replaced on {day} {how}; now {last['key']}"


def parse_project(document: bytes) -> Project:
    """Decode a project's document, and verify its signatures and key changes.

    Raises:
        Malformed: The bytes are too many, are no such document, or were changed after signing.
    """
    from p2pfleet.runtime.crypto.signing import open_sealed

    if len(document) > MAX_DOCUMENT_BYTES:
        raise Malformed(f"it is larger than the limit of {MAX_DOCUMENT_BYTES // 1024} KiB")
    try:
        found = msgspec.json.decode(document.removeprefix(b"\xef\xbb\xbf"), type=_Document)
        parameters = found.network.parameters()
        network, first = network_id(parameters), parse_peer(found.network.owner)
        changes = [one.sealed(network) for one in found.changes]
        keys = [parse_peer(one.key) for one in found.changes if one.kind != "appoint"]
        description = _sealed(found, network, keys[-1] if keys else first)
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise Malformed(ascii(str(error))[1:-1][:200]) from error
    verified = with_changes(open_sealed(description), map(open_sealed, changes))
    verdict, _ = _judged(parameters, verified, None)
    if not isinstance(verdict, Accept):
        raise Malformed(verdict.reason)
    return Project(parameters, verified)


def _judged(
    parameters: NetworkParameters, offered: VerifiedDescription, held: VerifiedDescription | None
) -> tuple[Verdict, VerifiedDescription | None]:
    terms, chain = network_terms(parameters), () if held is None else held.changes
    return judge_description(offered, held, chain, terms.id, terms.owner, terms.recovery)


def _texts(keys: tuple[PeerId, ...]) -> list[str]:
    return [peer_text(one) for one in keys]


def _fields(description: Description) -> dict[str, Any]:
    fields = {key: getattr(description, key) for key in _Description.__struct_fields__}
    lists = {"publishers": _texts(description.publishers), "addresses": list(description.addresses)}
    return fields | lists


def _signed(verified: VerifiedDescription) -> tuple[_Description, str]:
    return _Description(**_fields(verified.description)), verified.sealed.signature.hex()


def _changed(struct: msgspec.Struct, **replaced: Any) -> dict[str, Any]:
    return asdict(struct) | replaced


def _sealed(found: _Document, network: NetworkId, owner: PeerId) -> Sealed:
    publishers = tuple(map(parse_peer, found.description.publishers))
    body = Description(network, owner, **_changed(found.description, publishers=publishers))
    return Sealed(encode(body), owner, bytes.fromhex(found.signature))
