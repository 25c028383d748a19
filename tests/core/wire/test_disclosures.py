"""Nothing is on the wire of which ``p2pfleet privacy`` does not tell."""

from __future__ import annotations

import typing
from collections import Counter
from types import ModuleType

import msgspec
from libp2p.host.autonat.pb import autonat_pb2
from libp2p.identity.identify.pb import identify_pb2
from libp2p.kad_dht.pb import kademlia_pb2
from libp2p.peer.pb import envelope_pb2, peer_record_pb2
from libp2p.pubsub.pb import rpc_pb2
from libp2p.relay.circuit_v2.pb import circuit_pb2, dcutr_pb2
from libp2p.security.noise.pb import noise_pb2

from p2pfleet.core.wire import blobs, inputs, messages, own_machines
from p2pfleet.core.wire.disclosures import AUDIENCES, DISCLOSURES

LIBRARY = {
    "identify": identify_pb2,
    "noise": noise_pb2,
    "dht": kademlia_pb2,
    "autonat": autonat_pb2,
    "relay": circuit_pb2,
    "punch": dcutr_pb2,
    "gossip": rpc_pb2,
    "record": peer_record_pb2,
    "envelope": envelope_pb2,
}


class _Novelty(msgspec.Struct):
    """A message that somebody adds without a word to the owner."""

    battery: int


def own_fields(*kinds: typing.Any) -> set[str]:
    """``Message.field`` of these types, and of all that they contain."""
    found: set[str] = set()
    seen: set[typing.Any] = set()

    def look(kind: typing.Any) -> None:
        for part in typing.get_args(kind):
            look(part)
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind not in seen:
            seen.add(kind)
            for field in msgspec.structs.fields(kind):
                found.add(f"{kind.__name__}.{field.name}")
                look(field.type)

    for kind in kinds:
        look(kind)
    return found


def library_fields(protocol: str, module: ModuleType) -> set[str]:
    """The same of a module of protobuf messages."""
    found: set[str] = set()

    def look(message: typing.Any, within: str) -> None:
        name = f"{within}{message.name}"
        found.update(f"{protocol}/{name}.{field.name}" for field in message.fields)
        for nested in message.nested_types:
            look(nested, f"{name}.")

    for message in module.DESCRIPTOR.message_types_by_name.values():
        look(message, "")
    return found


def on_the_wire() -> set[str]:
    modules = vars(messages) | vars(blobs) | vars(inputs) | vars(own_machines)
    structs = [one for name, one in modules.items() if not name.startswith("_")]
    fields = own_fields(*structs)
    for protocol, module in LIBRARY.items():
        fields |= library_fields(protocol, module)
    return fields


def told() -> list[str]:
    return [
        f"{message}.{field}"
        for disclosure in DISCLOSURES
        for message, fields in disclosure.fields.items()
        for field in fields.split()
    ]


def test_every_field_on_the_wire_stands_in_one_entry_and_no_entry_names_another() -> None:
    fields, entries = on_the_wire(), told()
    assert len(fields) > 200
    missing = sorted(fields - set(entries))
    assert missing == [], "say in core/wire/disclosures.py what these tell, and to whom"
    assert sorted(set(entries) - fields) == [], "there are no such fields any more"
    assert [name for name, count in Counter(entries).items() if count > 1] == []


def test_a_new_field_would_be_missed() -> None:
    assert own_fields(tuple[_Novelty, ...]) - set(told()) == {"_Novelty.battery"}


def test_every_entry_is_written_for_people() -> None:
    keys = [one.key for one in DISCLOSURES]
    assert len(set(keys)) == len(keys)
    for one in DISCLOSURES:
        assert one.to in AUDIENCES
        assert one.why.endswith(".")
        assert one.off.endswith((".", ")"))
        assert not one.what.endswith(".")
