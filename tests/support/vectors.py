"""Read the protocol's test vectors."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.core.errors import Accept, Ignore, Reject, Verdict
from p2pfleet.core.model.job import (
    MembersTable,
    NeedsTable,
    OptionsTable,
    PrivateNeedsTable,
    PrivateOptionsTable,
    PrivateTable,
    UnitTable,
)
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.core.wire.blobs import BlobMessage, BulkMessage
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.inputs import MAX_INPUTS_MESSAGE_BYTES, InputsMessage
from p2pfleet.core.wire.messages import Certificate, Entry, Message, Sealed, SignedBody
from p2pfleet.core.wire.names import (
    MAX_ANNOUNCEMENT_BYTES,
    MAX_FRAME_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_TABLE_BYTES,
)
from p2pfleet.core.wire.own_machines import MAX_REPORT_BYTES, MachineReport
from p2pfleet.core.wire.tensors import decode_bundle

VECTORS = Path(__file__).parents[2] / "protocol" / "vectors"
KINDS: dict[str, tuple[Any, int]] = {
    "body": (SignedBody, MAX_FRAME_BYTES),
    "entry": (Entry, MAX_FRAME_BYTES),
    "sealed": (Sealed, MAX_MESSAGE_BYTES),
    "announcement": (Sealed, MAX_ANNOUNCEMENT_BYTES),
    "message": (Message, MAX_MESSAGE_BYTES),
    "blob message": (BlobMessage, 257 * 1024),
    "bulk message": (BulkMessage, 2304),
    "inputs message": (InputsMessage, MAX_INPUTS_MESSAGE_BYTES),
    "machine report": (MachineReport, MAX_REPORT_BYTES),
    "network": (NetworkParameters, 1024),
    "table": (UnitTable, MAX_TABLE_BYTES),
    "private table": (PrivateTable, MAX_TABLE_BYTES),
    "members table": (MembersTable, MAX_TABLE_BYTES),
    "options table": (OptionsTable | PrivateOptionsTable, MAX_TABLE_BYTES),
    "needs table": (NeedsTable | PrivateNeedsTable, MAX_TABLE_BYTES),
    "certificate": (Certificate, MAX_FRAME_BYTES),
}
Case = dict[str, Any]


def cases(name: str) -> list[Any]:
    document = json.loads((VECTORS / f"{name}.json").read_text("utf-8"))
    return [pytest.param(case, id=case["about"][:60]) for case in document["cases"]]


def read(kind: str, data: bytes) -> Any:
    if kind == "bundle":
        return decode_bundle(data, 16 * 2**30)
    return decode(data, *KINDS[kind])


def kind_of(verdict: Verdict) -> str:
    kinds = (Accept, Ignore, Reject)
    return next(kind.__name__.lower() for kind in kinds if isinstance(verdict, kind))
