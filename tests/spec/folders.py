"""Build results folders with real signatures, as a publisher writes them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from p2pfleet.core.effects import KeyGiven, ReputationUpdate
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Cid, Digest, PeerId, cid_of, sha256
from p2pfleet.core.model.job import Exact, FixedQuorum, Limits, StopRule, Trust
from p2pfleet.core.model.network import NetworkParameters, network_id
from p2pfleet.core.rules.admission import ringers_hash
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import (
    Audit,
    Certificate,
    Frame,
    Manifest,
    OpenRingers,
    PeerChecks,
    Ringer,
    Sealed,
    Snapshot,
    VoteRef,
    job_id,
)
from p2pfleet.core.wire.tensors import Tensor, digest_of, encode_bundle
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedSnapshot
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.reader import read_manifest
from p2pfleet.evidence.verify import Verification, verify_results
from p2pfleet.evidence.writer import REPORT, SIGNATURE, PublishedJob, SignatureText, write_results
from p2pfleet.ports.store import StoredJob
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.crypto.signing import Signer
from tests.votes import Booth

SIGNERS = {
    name: Signer(sha256(name.encode()))
    for name in ("publisher", "alice", "bob", "carol", "dave", "mallory")
}
PUBLISHER, ALICE, BOB, CAROL, DAVE, MALLORY = (one.peer for one in SIGNERS.values())
PARAMETERS = NetworkParameters("forgery", True)
UNITS = 6
SECRET = sha256(b"secret of the ringers")


def output(text: str) -> bytes:
    """A canonical output bundle."""
    data = text.encode()
    return encode_bundle((Tensor("answer", "uint8", (len(data),), data),))


GOOD, BAD, CLOSE = output("good"), output("bad"), output("close to good")


class Folder:
    """A job at its publisher: votes are cast in ``booth``, rows are the ledger."""

    def __init__(
        self,
        stop: StopRule | None = None,
        known: dict[PeerId, int] | None = None,
        comparison: Exact | Tolerance | None = None,
        ringers: Sequence[Ringer] = (),
        parameters: NetworkParameters = PARAMETERS,
        lock: JobCipher | None = None,
        table: bytes = b"table",
        model: bytes = b"model",
        audit_ppm: int = 0,
    ) -> None:
        self.lock = lock
        self.parameters = parameters
        network = network_id(parameters)
        self.saved: list[Sealed] = []
        self.snapshot: Digest | None = None
        if known is not None:
            self.snapshot = self.trusting(known)
        self.opened = OpenRingers(SECRET, tuple(ringers)) if ringers else None
        named = None if self.opened is None else Digest(ringers_hash(self.opened))
        self.manifest = Manifest(
            network=network,
            publisher=PUBLISHER,
            name="forged",
            model=cid_of(model),
            model_bytes=len(model),
            table=cid_of(table),
            table_bytes=len(table),
            units=UNITS,
            total_bytes=2,
            limits=Limits(2**20, 1000, 1000),
            comparison=comparison or Exact(),
            stop=stop or FixedQuorum(2, 5),
            shards=1,
            lease_ms=1000,
            issued_ms=1,
            expires_ms=2,
            salt=bytes(16),
            trust=Trust(snapshot=self.snapshot, ringers=named, audit_ppm=audit_ppm),
        )
        self.sealed = SIGNERS["publisher"].seal(self.manifest)
        self.job = job_id(self.sealed)
        self.booth = Booth(network, self.job, self._seal)
        self.rows: dict[int, tuple[str, bytes]] = {}
        self.updates: list[ReputationUpdate] = []
        self.outputs: dict[Cid, bytes] = {cid_of(table): table}

    @staticmethod
    def _seal(frame: Frame) -> VerifiedFrame:
        signer = next(one for one in SIGNERS.values() if one.peer == frame.author)
        return cast("VerifiedFrame", signer.signed(frame))

    def trusting(self, known: dict[PeerId, int], number: int = 1) -> Digest:
        """A trust snapshot of the publisher's, kept for the job; its name."""
        made = sealed_snapshot(known, number=number, network=network_id(self.parameters))
        self.saved.append(made)
        return Digest(made.hash)

    def certify(
        self,
        unit: int,
        votes: Sequence[VoteRef],
        against: Sequence[VoteRef] = (),
        audit: VoteRef | None = None,
        state: str = "settled",
        bundle: bytes = GOOD,
    ) -> Certificate:
        """Put a unit into the ledger."""
        made = Certificate(
            self.job, unit, digest_of(bundle), self.snapshot, tuple(votes), tuple(against), audit
        )
        self.rows[unit] = (state, encode(made))
        self.outputs[cid_of(bundle)] = bundle
        return made

    def settle(self, unit: int, voters: Sequence[PeerId] = (ALICE, BOB), **how: Any) -> Certificate:
        """A unit that these voters settled."""
        return self.certify(unit, self.booth.vote(voters, unit, how.get("bundle", GOOD)), **how)

    def word(self, unit: int, bundle: bytes = GOOD) -> VoteRef:
        """The publisher's own word on a unit."""
        return VoteRef(self.booth.write(PUBLISHER, Audit(unit, digest_of(bundle))).hash, 0)

    def open_ringers(self) -> None:
        """What the publisher says at the end."""
        assert self.opened is not None
        self.booth.write(PUBLISHER, self.opened)

    # ---- as a store, and as packs ------------------------------------------------------------

    def units(self, job: bytes) -> list[tuple[int, str, bytes]]:
        assert job == self.job
        return [(unit, *self.rows[unit]) for unit in sorted(self.rows)]

    def units_among(self, job: bytes, units: Sequence[int]) -> list[tuple[int, str, bytes]]:
        return [row for row in self.units(job) if row[0] in units]

    def unit_times(self, job: bytes) -> list[tuple[int | None, int | None]]:
        assert job == self.job
        return [
            (1_000 + unit, None if self.rows[unit][0] == "certified" else 2_000 + unit)
            for unit in sorted(self.rows)
        ]

    def job_frames(self, job: bytes) -> list[Sealed]:
        assert job == self.job
        return [frame.sealed for frame in self.booth.frames.values()]

    def snapshots(self, job: bytes) -> list[Sealed]:
        assert job == self.job
        return list(self.saved)

    def moves(self, job: bytes) -> list[ReputationUpdate]:
        assert job == self.job
        return list(self.updates)

    def keys_given(self, job: bytes) -> list[KeyGiven]:
        assert job == self.job
        return [KeyGiven(0, ALICE), KeyGiven(0, BOB), KeyGiven(1, ALICE)]

    def read(self, cid: Cid) -> bytes:
        return self.outputs[cid]

    def write(self, folder: Path, **changes: Any) -> dict[str, Any]:
        """Write the results folder. ``changes`` replace fields of the job or of its report."""
        outputs = (folder, 0) if changes.pop("outputs", True) else None
        names = list(changes.pop("names", (f"unit {number}" for number in range(UNITS))))
        job = {
            "stored": StoredJob(self.job, self.sealed, True, "completed", None),
            "view": {"id": self.job.hex()},
            "batching": changes.pop("batching", None) or Batching(self.manifest.units),
            "network": self.parameters,
            "store": self,
            "packs": self,
            "lock": self.lock,
            "signer": SIGNERS["publisher"],
        }
        job |= {one: changes.pop(one) for one in PublishedJob.__annotations__ if one in changes}
        return write_results(folder, PublishedJob(**job), outputs, unit_names=names, **changes)

    def verified(self, folder: Path, trust: VerifiedSnapshot | None = None) -> Verification:
        """Written, and verified."""
        self.write(folder)
        return verify_results(folder, trust)


def with_other_bytes(comparison: Exact | Tolerance) -> Folder:
    """Alice and Bob settle five units, and in four a third answer has other bytes.

    The publisher found Carol's right in unit 0 and Mallory's wrong in unit 1. It did not execute
    units 2 and 3, which Dave answered. With a tolerance, his vote in unit 3 is an endorsement.
    """
    made = Folder(comparison=comparison)
    others = (CAROL, CLOSE), (MALLORY, BAD), (DAVE, CLOSE), (DAVE, output("closer"))
    for unit, (peer, answer) in enumerate(others):
        against = made.booth.vote([peer], unit, answer)
        if unit == 3 and isinstance(comparison, Tolerance):
            against = (made.booth.endorse(peer, unit, against[0], digest_of(CLOSE)),)
        made.settle(unit, against=against, audit=made.word(unit) if unit < 2 else None)
    made.settle(4)
    kinds = (0, CAROL, "audited"), (0, ALICE, "audited"), (1, MALLORY, "failed audit")
    made.updates = [ReputationUpdate(*one) for one in kinds]
    return made


def sealed_snapshot(
    known: dict[PeerId, int],
    number: int = 1,
    signer: str = "publisher",
    network: bytes | None = None,
    model_class: str = "any",
) -> Sealed:
    """A signed trust snapshot."""
    records = tuple(PeerChecks(who, known[who]) for who in sorted(known))
    name = network_id(PARAMETERS) if network is None else network
    body = Snapshot(name, SIGNERS[signer].peer, model_class, number, 1, records)  # type: ignore[arg-type]
    return SIGNERS[signer].seal(body)


def verified_snapshot(known: dict[PeerId, int], **changes: Any) -> VerifiedSnapshot:
    """The same, for ``--trust``."""
    sealed = sealed_snapshot(known, **changes)
    body = msgspec.msgpack.decode(sealed.body, type=Snapshot)
    return VerifiedSnapshot(sealed, Digest(sealed.hash), body)


def rewrite(folder: Path, name: str, content: bytes) -> None:
    """Change a file, and its hash in the report, and sign: what a dishonest publisher would do."""
    (folder / name).write_bytes(content)
    report = json.loads((folder / REPORT).read_text())
    report["files"][name] = sha256(content).hex()
    sign(folder, report)


def sign(folder: Path, report: dict[str, Any], signer: str = "publisher") -> None:
    """Replace the folder's report and sign it."""
    data = json.dumps(report).encode()
    signature = SIGNERS[signer].sign_results(read_manifest(folder).job, data)
    (folder / REPORT).write_bytes(data)
    (folder / SIGNATURE).write_bytes(msgspec.json.encode(SignatureText(signature)) + b"\n")
