"""The resource limits and settings of a sandbox child."""

from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.needs import ENGINE_NEEDS
from p2pfleet.ports.sandbox import ExecutionFault, RemoteModel, StoredModel
from p2pfleet.sandbox.inside.admission import Refusal, admit
from p2pfleet.sandbox.inside.generation.mask_format import MASKS_KEY
from p2pfleet.sandbox.inside.terms import ChildLimits

Milliseconds = Annotated[int, Meta(ge=1, le=7 * 24 * 3600 * 1000)]

ENGINE = "onnxruntime on the CPU, one thread per slot"
ENGINE_SINCE = dict.fromkeys(sorted(ENGINE_NEEDS), "1.32")
"""The oldest onnxruntime that is known to compute on separate weights without copying them,
and whose operators for layers with a state were reviewed."""
PREPACKED_MAX_BYTES = 2000 * 2**20
"""Generation with drafts packs separate weights up to this size (``protocol/weights.md``)."""

THREAD_BYTES = 64 * 2**20
"""A child gets at most one thread for so many weights: small products do not divide well."""
THREADS_MAX = 16
_RACY = b"ScatterND"
"""On several threads, its result for repeated indices changes from call to call."""

ENGINE_CALL_BYTES = 64 * 2**20
"""The inputs of one call of a remote model."""

INSPECTION_BYTES = 256 * 2**20
"""The private memory of a child that only admits a model."""


class SandboxConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owner's caps; where the manifest allows less, the manifest wins.

    How much memory a child may take in all: ``memory_bytes`` of private memory on top of the warm
    runtime (about 60 MB, most of it shared by all children), plus the model, the largest input and
    at most ``min(output_bytes, memory_bytes)`` of output in shared memory. To load a model takes
    about three times its size (a model of 32 MB: 97 MB), the smallest ones run with 2 MB.

    The number of threads is not here: results may depend on it (``Sandbox.most_threads``).
    """

    memory_bytes: Annotated[int, Meta(ge=2**20, le=2**40)] = 2 * 2**30
    """Private memory of one child."""

    cpu_ms: Milliseconds = 600_000
    """CPU time of one unit."""

    wall_factor: Annotated[int, Meta(ge=1, le=1000)] = 10
    """The wall limit of a unit: so many times its CPU limit ..."""

    wall_grace_ms: Milliseconds = 5_000
    """... and so much more ..."""

    max_wall_ms: Milliseconds = 3_600_000
    """... but never more than this. Time in which the child is frozen does not count."""

    load_cpu_ms: Milliseconds = 30_000
    """CPU time of loading a model."""

    load_wall_ms: Milliseconds = 60_000
    """Wall time of loading a model."""

    start_wall_ms: Milliseconds = 30_000
    """Wall time in which the fork server has to be warm."""

    nice: Annotated[int, Meta(ge=0, le=19)] = 19
    """How politely the children compute."""

    idle: bool = True
    """Whether they compute only where the machine has nothing else to do (SCHED_IDLE)."""

    contrib_ops: bool | None = None
    """Which com.microsoft operators models may use: the reviewed list (None), none, or all."""

    user_namespaces: bool = True
    """Whether to use namespaces where the machine allows it; ``False`` makes the grade B."""

    weights_on_top: bool = False
    """Whether ``memory_bytes`` grows with a model's weights: for the owner's own models."""

    def terms(self, limits: Limits, model_bytes: int, options: RunOptions = PLAIN) -> ChildLimits:
        """The limits of a child for a job with ``limits`` and a model of so many bytes.

        Raises :class:`ExecutionFault` if there is no room for such a model.
        """
        weights = options.weights_bytes
        most = own_memory(self.memory_bytes, options) if self.weights_on_top else self.memory_bytes
        memory_bytes = min(limits.memory_bytes, most) - weights
        if model_bytes > memory_bytes:
            raise ExecutionFault(
                "memory",
                f"the model of {model_bytes + weights} bytes is larger than the memory limit of "
                f"{memory_bytes + weights}",
            )
        return ChildLimits(
            memory_bytes=memory_bytes,
            cpu_ms=min(limits.cpu_ms, self.cpu_ms),
            load_cpu_ms=min(self.load_cpu_ms * _load_factor(weights), self.cpu_ms),
            output_bytes=limits.output_bytes,
            model_bytes=model_bytes,
            # Larger bundles could not be unpacked within the memory limit anyway.
            input_capacity=memory_bytes,
            output_capacity=min(limits.output_bytes, memory_bytes),
            nice=self.nice,
            idle=self.idle,
            contrib_ops=self.contrib_ops,
            full_optimization=options.full_optimization,
            decoding=None if options.decoding is None else loop_terms(options.decoding),
            weights_bytes=weights,
            prepack=prepacks(options),
        )

    def inspection_terms(self, limits: Limits, offset: int, model: StoredModel) -> ChildLimits:
        """The limits of a child that only admits a model, which it maps from a file's offset."""
        terms = self.terms(msgspec.structs.replace(limits, memory_bytes=INSPECTION_BYTES), 0)
        terms = terms._replace(model_bytes=offset + model.size, weights_bytes=model.weights_bytes)
        return terms._replace(inspect_from=offset, output_capacity=0)

    def remote_terms(
        self, limits: Limits, model_bytes: int, options: RunOptions, remote: RemoteModel
    ) -> ChildLimits:
        """The limits of a child that runs only the decoding loop. Raises as :meth:`terms`."""
        terms = self.terms(limits, model_bytes, options)
        room = max(terms.output_capacity, ENGINE_CALL_BYTES)
        return terms._replace(remote_tokens=max(1, remote.prompt_tokens), output_capacity=room)

    def load_wall_limit_ms(self, terms: ChildLimits) -> int:
        """The wall limit of loading a child's model."""
        if terms.remote_tokens:  # each call of the browser has a limit of its own
            return self.max_wall_ms
        return max(self.load_wall_ms, self.wall_ms(terms.load_cpu_ms) if terms.weights_bytes else 0)

    def wall_ms(self, cpu_ms: int) -> int:
        """The wall limit of a unit that may use ``cpu_ms`` of CPU time."""
        return min(self.wall_factor * cpu_ms + self.wall_grace_ms, self.max_wall_ms)


def most_threads(model: bytes, options: RunOptions) -> int:
    """Allow several only with drafts, whose checks expect other rounding on any machine."""
    decoding = options.decoding
    if decoding is None or not decoding.gap_ppm or decoding.numeric_class or _RACY in model:
        return 1
    return max(1, min(THREADS_MAX, -(-options.weights_bytes // THREAD_BYTES)))


def is_free_text(model: bytes, options: RunOptions) -> bool:
    """Whether a job generates without a schema or choices, so a token at a time."""
    return options.decoding is not None and MASKS_KEY.encode() not in model


def with_threads(terms: ChildLimits, threads: int) -> ChildLimits:
    """Return ``terms`` for so many threads, which may spin while one of them loads the model."""
    return terms._replace(threads=threads, load_cpu_ms=threads * terms.load_cpu_ms)


def own_memory(memory_bytes: int, options: RunOptions) -> int:
    """Return the cap on an owner's own model: its weights and a packed copy come on top."""
    return memory_bytes + 2 * options.weights_bytes


def own_packed_bytes(model: bytes, options: RunOptions) -> int:
    """Return the size of the packed copy of an own model's weights. It parses the model here."""
    if not (size := options.weights_bytes):
        return 0
    try:
        admitted = admit(model, contrib_ops=True, weights_bytes=size, prepack=prepacks(options))
    except Refusal:  # the sandbox explains it
        return 0
    return admitted.packed_bytes


def prepacks(options: RunOptions) -> bool:
    """Whether a child makes a packed copy of separate weights."""
    checked = options.decoding is not None and options.decoding.gap_ppm > 0
    return checked and options.weights_bytes <= PREPACKED_MAX_BYTES


def _load_factor(weights_bytes: int) -> int:
    return 1 + weights_bytes // 2**28


def loop_terms(decoding: Decoding) -> tuple[int, tuple[int, ...], float, float, int]:
    """Return a decoding as a child is told it."""
    temperature, top_p = decoding.temperature_ppm / 10**6, decoding.top_p_ppm / 10**6
    return decoding.max_tokens, decoding.end_tokens, temperature, top_p, decoding.seed
