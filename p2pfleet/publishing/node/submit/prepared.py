"""Define what preparing a job takes from its node, and what it returns."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import msgspec

from p2pfleet.core.model.ids import Cid, NetworkId, PeerId
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions, StopRule, UnitTable
from p2pfleet.core.model.memory import UNSHARED, Sharing
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.rules.tabs import unfit_outputs, unfit_table
from p2pfleet.core.wire.messages import Manifest, Ringer
from p2pfleet.core.wire.tables import options_of
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.jobs import SizesView, TermsView
from p2pfleet.ports.sandbox import Execution, Sandbox
from p2pfleet.publishing.node.submit.batch_size import Audience
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE, SpareBench
from p2pfleet.publishing.node.submit.generation.findings import StoredTrials
from p2pfleet.publishing.node.submit.model.warm_trials import WarmTrials
from p2pfleet.publishing.node.submit.submission import told
from p2pfleet.runtime.executor.unit_keys import SecretOf
from p2pfleet.runtime.executor.worker_pool import WarmChild
from p2pfleet.runtime.uploads import ASSUMED_MBIT


class PreparedJob(msgspec.Struct, frozen=True):
    """A manifest whose blobs are stored durably, and what the publisher knows beside it.

    Attributes:
        names: The name of each item.
        warnings: Reasons why volunteers may not agree.
        notes: Choices that the user may want to change.
        ringers: Secret, like ``ringers_secret``, until the job ends.
        fingerprint: Equal for equal requests; ``inputs`` is equal for equal inputs.
        split: How the inputs were cut.
        first: The trial's execution of the first item.
        needs: What the job requires of volunteers.
        max_wrong: The error bound that was asked for.
        layout: Where the user's rows are.
        sharing: For an estimate, what this machine's children for the job would hold once.
        weighted: It has the rule ``trusted``.
        most_threads: The threads that one of those children may have.
        answer_bytes: In generation, the output of an answer that reaches its limit.
        item_bytes: Otherwise, the output of an item of average size.
        withheld: Its publisher computes it alone, and tells no peer of it.
    """

    manifest: Manifest
    blobs: tuple[Cid, ...]
    names: Sequence[str]
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    ringers: tuple[Ringer, ...] = ()
    ringers_secret: bytes = b""
    table: UnitTable | None = None
    fingerprint: str = ""
    inputs: str = ""
    split: str | None = None
    first: Execution | None = None
    needs: tuple[str, ...] = ()
    max_wrong: float | None = None
    layout: RowLayout = NO_ROWS
    sharing: Sharing = UNSHARED
    weighted: bool = False
    most_threads: int = 1
    answer_bytes: int = 0
    item_bytes: int = 0
    withheld: bool = False

    @property
    def options(self) -> RunOptions:
        """How its units are executed."""
        return PLAIN if self.table is None else options_of(self.table)

    @property
    def not_for_tabs(self) -> str:
        """Why visitors' tabs would skip it, by its table and the trial's output."""
        if why := "" if self.table is None else unfit_table(self.manifest, self.table):
            return why
        outputs = b"" if self.first is None else self.first.outputs
        tensors = decode_bundle(outputs, len(outputs)) if outputs else ()
        return unfit_outputs(self.manifest, (tensor.dtype for tensor in tensors))

    def terms(self) -> TermsView:
        """What the job asks for, in plain words and numbers."""
        ringers = sum(len(self.options.items_of(one.unit)) for one in self.ringers)
        terms = told(self.manifest, ringers, self.table, self.weighted)
        return {**terms, "max_wrong": self.max_wrong, "sizes": self._sizes()}

    @property
    def unit_output_bytes(self) -> int:
        """The expected size of a unit's output; in generation, the largest."""
        longest = self.answer_bytes * (self.options.batch or 1)
        return longest or self._sizes()["output_bytes"] // self.manifest.units

    def _sizes(self) -> SizesView:
        counts, first = self.layout.counts, 0 if self.first is None else len(self.first.outputs)
        rows = sum(counts) or len(self.names)
        first = first if counts else self.item_bytes or first  # the first may be a small one
        return {
            "model_bytes": self.manifest.model_bytes + self.options.weights_bytes,
            "input_bytes": self.manifest.total_bytes,
            "output_bytes": first * rows // max(1, sum(counts[:1])),
            "rows": rows,
        }


class NodeServices(NamedTuple):
    """The parts of a node that preparing a job uses."""

    packs: Packs
    sandbox: Sandbox
    secret_of: SecretOf
    """Derives the secret of an encrypted job, whose inputs are stored only encrypted."""
    spare: SpareBench | None = None
    """May hold a child that has already loaded the model."""
    adopt: Callable[[Manifest, UnitTable, bytes, WarmChild], None] | None = None
    """Takes over the trial's child, so that audits need not load the model again."""
    warm: WarmTrials | None = None
    """Only an offline node has it."""
    trials: StoredTrials | None = None


class PublisherContext(NamedTuple):
    """Who publishes a job, when, and what that node knows about the network."""

    network: NetworkId
    peer: PeerId
    wall_ms: int
    crowd: Callable[[], int] = lambda: 1
    """Estimates the number of volunteers. Called once the units are known."""
    snapshot: bytes | None = None
    """The hash of the publisher's trust snapshot for the request's model class."""
    survey: Callable[[StopRule, Sequence[PeerId]], Awaitable[Audience]] | None = None
    """Describes the connected volunteers, or only the chosen ones if the job has any."""
    unit_limits: Limits = DEFAULT_NODE
    upload_mbit: float = ASSUMED_MBIT
    estimates: bool = False
    """The job is only drafted, for an estimate of its cost."""
    members: Callable[[], Sequence[PeerId]] | None = None
    """In a closed project, returns the keys that get a job's secret."""
