"""The terms of a job, which its publisher signs, and its unit table."""

from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import (
    Cid,
    CidField,
    DigestField,
    PeerIdField,
    check_ascending,
    cid_from_sha256,
)
from p2pfleet.core.model.needs import (
    BATCHES,
    FULL_OPTIMIZATION,
    NEEDS_MAX,
    PROMPT_BATCHES,
    WEIGHTS,
    Need,
)
from p2pfleet.core.model.packed import Packed

MAX_UNITS = 1_000_000
MAX_BATCH = 65_536
MAX_SHARDS = 4_096
MAX_PACKS = 1_024
MAX_BOXES = 16_384
SECRET_BOX_BYTES = 112
MAX_CHOSEN = 4_096
MAX_BLOB_BYTES = 16 * 2**30
MAX_WEIGHT_BLOB_BYTES = 64 * 2**20
MAX_WEIGHT_BLOBS = 1_024
MAX_EXPIRY_MS = 30 * 24 * 3600 * 1000
WINDOW_MIN_MS = 100
WINDOW_MAX_MS = 3_600_000
PRIORITIES = ("low", "normal", "high")
NORMAL = PRIORITIES.index("normal")
BUDGET_MAX = 64 * MAX_UNITS
OWN_MACHINE_CHECKS = 1_000_000
"""What a trust snapshot lists for the publisher's machines: a maximum that no record reaches."""

UnitIndex = Annotated[int, Meta(ge=0, lt=MAX_UNITS)]
ShardIndex = Annotated[int, Meta(ge=0, lt=MAX_SHARDS)]
Bytes = Annotated[int, Meta(ge=0, le=MAX_BLOB_BYTES)]


class Limits(Packed, frozen=True):
    """The resource limits of one unit, as a job requests them or a machine owner allows them."""

    memory_bytes: Annotated[int, Meta(ge=2**20, le=2**40)]
    cpu_ms: Annotated[int, Meta(ge=1, le=24 * 3600 * 1000)]
    output_bytes: Annotated[int, Meta(ge=1, le=2**32)]

    @property
    def memory_mb(self) -> int:
        """The memory limit in MiB, rounded up."""
        return -(-self.memory_bytes >> 20)


class Exact(Packed, frozen=True, tag="exact"):
    """Outputs are compared byte for byte."""


Comparison = Exact | Tolerance


class FixedQuorum(Packed, frozen=True, tag="quorum"):
    """Stop when ``quorum`` peers voted for one digest; give up after ``replicas_max`` replicas."""

    quorum: Annotated[int, Meta(ge=1, le=32)]
    replicas_max: Annotated[int, Meta(ge=1, le=64)]


class QuorumOrOwn(FixedQuorum, frozen=True, tag="quorum or own"):
    """A fixed quorum, for which one vote of the publisher's own machines suffices.

    The trust snapshot lists those machines with ``OWN_MACHINE_CHECKS``.
    """


class Confidence(Packed, frozen=True, tag="confidence"):
    """Stop when one digest is credible enough; give up after ``replicas_max`` replicas.

    ``error_ppb`` is the accepted error, 1 - theta. ``faulty_ppm`` is the assumed faulty share.
    """

    error_ppb: Annotated[int, Meta(ge=1, le=500_000_000)]
    faulty_ppm: Annotated[int, Meta(ge=1, le=500_000)]
    replicas_max: Annotated[int, Meta(ge=1, le=64)]


StopRule = FixedQuorum | QuorumOrOwn | Confidence


def uses_snapshot(stop: StopRule) -> bool:
    """Whether a trust snapshot can change what the votes on a unit decide."""
    return isinstance(stop, QuorumOrOwn | Confidence)


class Trust(Packed, frozen=True):
    """A job's parameters for reputation, audits, sortition and commit-reveal.

    Reputations are kept per ``model_class``. ``snapshot`` is the hash of the initial trust
    snapshot; without one, every peer is a newcomer. ``ringers`` is the hash that commits to the
    ringers until the job ends. ``audit_ppm`` is the sampling rate. ``crowd`` estimates the number
    of volunteers, and those eligible for a unit double every ``step_ms``. A volunteer waits up to
    ``window_ms`` for other commitments before it reveals.
    """

    model_class: Annotated[str, Meta(min_length=1, max_length=64)] = "any"
    snapshot: DigestField | None = None
    ringers: DigestField | None = None
    audit_ppm: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    crowd: Annotated[int, Meta(ge=1, le=1_000_000)] = 1
    step_ms: Annotated[int, Meta(ge=100, le=3_600_000)] = 2_000
    window_ms: Annotated[int, Meta(ge=WINDOW_MIN_MS, le=WINDOW_MAX_MS)] = 5_000


class Effort(Packed, frozen=True):
    """A job's priority, deadline and budget.

    ``priority`` indexes ``PRIORITIES`` and orders only the jobs of one publisher. Answers are
    useless after ``deadline_ms`` (wall clock). ``budget`` caps the executions by volunteers.
    """

    priority: Annotated[int, Meta(ge=0, lt=len(PRIORITIES))] = NORMAL
    deadline_ms: Annotated[int, Meta(ge=0, lt=2**53)] | None = None
    budget: Annotated[int, Meta(ge=1, le=BUDGET_MAX)] | None = None


class UnitInput(Packed, frozen=True, gc=False):
    """The location of a unit's input in a pack, and its SHA-256."""

    pack: Annotated[int, Meta(ge=0, lt=MAX_PACKS)]
    offset: Bytes
    length: Bytes
    sha256: DigestField


class UnitTable(Packed, frozen=True):
    """The blob that lists the inputs of all units, by unit number. The manifest names it."""

    packs: Annotated[tuple[CidField, ...], Meta(min_length=1, max_length=MAX_PACKS)]
    units: Annotated[tuple[UnitInput, ...], Meta(min_length=1, max_length=MAX_UNITS)]


class PrivateTable(UnitTable, frozen=True, tag="private"):
    """The unit table of a private job, whose inputs are encrypted (``protocol/private-jobs.md``).

    Only ``chosen`` peers (ascending) get keys, or any claimant if that is empty. ``delegate`` hands
    out keys while the publisher is offline.
    """

    chosen: Annotated[tuple[PeerIdField, ...], Meta(max_length=MAX_CHOSEN)] = ()
    delegate: PeerIdField | None = None

    def __post_init__(self) -> None:
        check_ascending(self.chosen, "peers")


Needs = Annotated[tuple[Need, ...], Meta(min_length=1, max_length=NEEDS_MAX)]


class NeedsTable(UnitTable, frozen=True, tag="needs"):
    """The unit table of a job that only volunteers who accept all its ``needs`` may run."""

    needs: Needs


class PrivateNeedsTable(PrivateTable, frozen=True, tag="private needs"):
    """A :class:`PrivateTable` with the ``needs`` of a :class:`NeedsTable`."""

    needs: Needs = ()


class WeightBlob(Packed, frozen=True):
    """One part of a model's weights (``protocol/weights.md``)."""

    sha256: DigestField
    length: Annotated[int, Meta(ge=1, le=MAX_WEIGHT_BLOB_BYTES)]

    @property
    def cid(self) -> Cid:
        return cid_from_sha256(self.sha256)

    @property
    def ref(self) -> BlobRef:
        return BlobRef(self.cid, 0, self.length, self.sha256)


def units_text(span: range) -> str:
    """Name consecutive items for users, to whom they are units."""
    return f"units {span.start} to {span[-1]}" if len(span) > 1 else f"unit {span.start}"


class RunOptions(Packed, frozen=True):
    """How a job's units are executed, beyond one call of the model each (``protocol/batches.md``).

    Attributes:
        batch: The items in each unit but the last; 0 if units are not batches.
        items: The items of the whole job; 0 if units are not batches.
        full_optimization: Use onnxruntime's highest optimisation level instead of *extended*.
        decoding: How answers are decoded, if items are prompts (``protocol/generation.md``).
        weights: The weights that the model does not hold itself, in order.
    """

    batch: Annotated[int, Meta(ge=0, le=MAX_BATCH)] = 0
    items: Annotated[int, Meta(ge=0, le=MAX_UNITS)] = 0
    full_optimization: bool = False
    decoding: Decoding | None = None
    weights: Annotated[tuple[WeightBlob, ...], Meta(max_length=MAX_WEIGHT_BLOBS)] = ()

    @property
    def weights_bytes(self) -> int:
        """The size of the weights in memory."""
        return sum(blob.length for blob in self.weights)

    @property
    def needs(self) -> tuple[str, ...]:
        """The needs that a volunteer must accept to run such a job."""
        used = {
            BATCHES: self.batch,
            PROMPT_BATCHES: self.batch and self.decoding is not None,
            FULL_OPTIMIZATION: self.full_optimization,
            WEIGHTS: self.weights,
        }
        generating = () if self.decoding is None else self.decoding.needs
        return (*(need for need, value in used.items() if value), *generating)

    def items_of(self, unit: int) -> range:
        """Return the numbers of a unit's items. A plain unit is one item with its own number."""
        if not self.batch:
            return range(unit, unit + 1)
        return range(unit * self.batch, min((unit + 1) * self.batch, self.items))

    def unit_of(self, item: int) -> int:
        """Return the unit that holds an item."""
        return item // (self.batch or 1)


PLAIN = RunOptions()


class OptionsTable(NeedsTable, frozen=True, tag="options"):
    """A :class:`NeedsTable` with ``options``."""

    options: RunOptions


class PrivateOptionsTable(PrivateNeedsTable, frozen=True, tag="private options"):
    """A :class:`PrivateNeedsTable` with the ``options`` of an :class:`OptionsTable`."""

    options: RunOptions = PLAIN


class SecretBox(Packed, frozen=True):
    """A job's secret, encrypted for one key."""

    recipient: PeerIdField
    box: Annotated[bytes, Meta(min_length=SECRET_BOX_BYTES, max_length=SECRET_BOX_BYTES)]


class MembersTable(UnitTable, frozen=True, tag="members"):
    """The unit table of a closed project's job, which hosts store but cannot read.

    Its units are encrypted like those of a private job, and ``boxes`` give members the secret.
    """

    needs: Annotated[tuple[Need, ...], Meta(max_length=NEEDS_MAX)]
    options: RunOptions
    boxes: Annotated[tuple[SecretBox, ...], Meta(max_length=MAX_BOXES)]


class BlobRef(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A byte range of the blob ``cid`` (model, table, pack or output), and the range's SHA-256."""

    cid: Cid
    offset: int
    length: int
    sha256: bytes
