"""Load a job's model in the publisher's sandbox, as volunteers will."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.ids import Cid
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.model.needs import WEIGHTS
from p2pfleet.core.rules.comparison import FLOATS
from p2pfleet.core.wire.tables import options_of
from p2pfleet.models import store_model
from p2pfleet.models.as_written import as_written
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, Sandbox
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE, FittingBench, SpareBench
from p2pfleet.publishing.node.submit.generation import trial as generation
from p2pfleet.publishing.node.submit.generation.findings import Findings
from p2pfleet.publishing.node.submit.generation.timing import TRIAL_TOKENS
from p2pfleet.publishing.node.submit.limits import CPU, MEMORY, OUTPUT
from p2pfleet.publishing.node.submit.model.job_model import JobModel, Pin, keep_blob, read_job_model
from p2pfleet.publishing.node.submit.prepared import NodeServices, PublisherContext
from p2pfleet.publishing.node.submit.retry import StoredUnits
from p2pfleet.publishing.node.submit.trial import cannot_load
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import LEAST_LIMITS, JobLimits

RETRY_CPU_MS = 300_000
"""How long a unit may run in the trial of a retry: it may have failed for lack of time."""


class Loaded(NamedTuple):
    """A stored model, and the bench on which its trial runs."""

    bench: FittingBench
    model: JobModel
    cid: Cid
    needs: tuple[str, ...]
    quantised: bool
    own_class: bytes
    findings: Findings | None
    short: bool


async def read_model(
    node: NodeServices, request: SubmitRequest, stored: StoredUnits | None, pin: Pin
) -> JobModel:
    """Read the request's model, or for a retry the stored one."""
    if stored is None:
        separate = WEIGHTS in node.sandbox.report.accepts(None)
        read = partial(read_job_model, drafts=generation.drafts(request), separate=separate)
        model = await trio.to_thread.run_sync(read, request, node.packs, pin)
    else:
        data = await trio.to_thread.run_sync(node.packs.read, stored.retried.manifest.model)
        model = JobModel(data, options_of(stored.tables[0]).weights)
    _check_model_size(model, request.limits)
    return model


async def load_model(
    node: NodeServices,
    publisher: PublisherContext,
    pin: Pin,
    request: SubmitRequest,
    model: JobModel,
    stored: StoredUnits | None,
    cleanup: ExitStack,
) -> Loaded:
    """Load the model as volunteers will, and store it meanwhile."""
    full = request.full_optimization and not request.checking.exact
    options = RunOptions(full_optimization=full, weights=model.weights)
    if request.decoding is not None:  # the trial's child ignores end tokens
        decoding = replace(request.decoding, max_tokens=TRIAL_TOKENS, end_tokens=())
        options = RunOptions(decoding=decoding, weights=model.weights)
    bench = FittingBench(model, request, node.sandbox, publisher.unit_limits, options)
    if stored is not None:
        bench.allow_time(max(RETRY_CPU_MS, stored.retried.manifest.limits.cpu_ms))
    packs, warm = node.packs, node.warm
    storing = cleanup.enter_context(ThreadPoolExecutor(1)).submit(model.store, packs, pin)
    own_class = node.sandbox.report.capability.numeric_class
    is_local = warm is not None or request.has_only_own_gpu
    short = is_local and stored is None and not publisher.estimates
    short = short and generation.may_be_short(request)
    try:
        earlier = None if warm is None else await warm.resume(bench, model, request, cleanup)
        if earlier is None and not (short and await _defer(node, bench, model, own_class)):
            await bench.start(node.spare)
        cleanup.callback(bench.kill)
        quantised = await trio.to_thread.run_sync(lambda: model.quantised)
        floats = any(spec.dtype in FLOATS for spec in bench.signature.outputs)
        # Full optimisation changes the last digits by processor: it needs a tolerance.
        if bench.options.full_optimization and (quantised or not floats):
            bench.options = replace(bench.options, full_optimization=False)
            await bench.renew()
    except ExecutionFault as fault:
        raise cannot_load(request.model, fault, bench) from fault
    finally:
        with trio.CancelScope(shield=True):  # the caller releases the pins afterwards
            await trio.to_thread.run_sync(storing.exception)
    cid, findings = storing.result(), None if earlier is None else earlier.generation
    cleanup.callback(model.free, packs)
    return Loaded(bench, model, cid, bench.signature.needs, quantised, own_class, findings, short)


async def _defer(
    node: NodeServices, bench: FittingBench, model: JobModel, own_class: bytes
) -> bool:
    """Spare ``bench`` the loading of a model that has passed a short trial; return if it has."""

    def find() -> ModelSignature | None:
        key, trials = generation.trial_key(bench, model.cid, own_class), node.trials
        return known.signature if trials and (known := trials.find_short(key)) else None

    if (signature := await trio.to_thread.run_sync(find)) is not None:
        bench.defer(signature)
    return signature is not None


async def read_signature(
    model: str,
    limits: Limits,
    sandbox: Sandbox,
    most: Limits = DEFAULT_NODE,
    spare: SpareBench | None = None,
    packs: Packs | None = None,
) -> ModelSignature:
    """Load the model in the file ``model`` as the trial would, and return its signature.

    The lowest fitted limits count as not given. The child goes to ``spare``, if there is one.
    Weights beside the model go to ``packs``, where the sandbox reads them.

    Raises:
        P2pfleetError: Volunteers would refuse the model, or it does not load within ``limits``.
    """
    holder = secrets.token_bytes(16)

    def keep(blob: bytes) -> Cid:
        assert packs is not None
        return keep_blob(packs, blob, partial(packs.pin, holder))

    def read() -> JobModel:
        data, weights, notes = store_model(Path(model), keep)
        return JobModel(as_written(data), weights, notes)

    cpu_s = limits.cpu_ms / CPU.scale
    request = SubmitRequest(model).changed(cpu_s=None if cpu_s == LEAST_LIMITS[CPU.term] else cpu_s)
    for one in (MEMORY, OUTPUT):
        if (value := one.of(limits) // one.scale) != LEAST_LIMITS[one.term]:
            request = request.changed(**{one.term: value})
    try:
        found = await trio.to_thread.run_sync(read)
        _check_model_size(found, request.limits)
        options = RunOptions(full_optimization=True, weights=found.weights)
        bench = FittingBench(found, request, sandbox, most, options)
        try:
            await bench.start()
        except ExecutionFault as fault:
            raise cannot_load(model, fault, bench) from fault
        if spare is None:
            bench.kill()
        else:
            spare.keep(bench)
        return bench.signature
    finally:
        if packs is not None:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(packs.unpin, holder)


def _check_model_size(model: JobModel, limits: JobLimits) -> None:
    size = model.size + sum(blob.length for blob in model.weights)
    if limits.memory_mb is not None and size > limits.memory_mb * 2**20:
        raise usage_error(
            f"The model is {size / 2**20:.0f} MiB; the memory limit per unit is "
            f"{limits.memory_mb} MiB.",
            f"Raise {option('memory_mb')}, or leave it out to have it fitted; a running model "
            "needs more memory than its file size.",
        )
