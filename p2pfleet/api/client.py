"""The synchronous client, for scripts, notebooks and asyncio.

    with Client(network="network.toml") as client:
        future = client.submit("model.onnx", x=array)
        print(future.result()["y"])

The client uses the node that runs in the data folder. If there is none, it runs a publisher node in
a background thread from first use until ``close``.
"""

from __future__ import annotations

import copy
import math
import os
import weakref
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sized
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack, cast

import numpy as np
import trio

from p2pfleet.api.background import Background, wait_for_all
from p2pfleet.api.errors import checked_terms, fresh
from p2pfleet.api.files import Arrays, Model, named
from p2pfleet.api.fit import TrainStep, Volunteers, step_of
from p2pfleet.api.job import Progress, TrioJob, UnitResult, warn_caller
from p2pfleet.api.local import local_client, offline_client
from p2pfleet.api.pending import MapCall, MapFutures, PendingUnit
from p2pfleet.api.task_methods import (
    Items,
    Reader,
    Result,
    TaskCall,
    TaskMethods,
)
from p2pfleet.api.terms import Terms
from p2pfleet.api.trio_client import Job, KnownModel, TrioClient, open_client
from p2pfleet.core.errors import P2pfleetError, for_caller
from p2pfleet.evidence.error_bound import ErrorBound, error_bound_of
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.node.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S
from p2pfleet.publishing.records.keywords import merged
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.task import Task
from p2pfleet.training import ADAM, Fitted, Optimizer, Plan, Round, fit

if TYPE_CHECKING:
    import pyarrow as pa

LOCAL_NODES = 4
AHEAD, AHEAD_MAX = 4_096, 32_768
AHEAD_BYTES = 128 * 2**20


class Client(TaskMethods):
    """Run ONNX models on a volunteer network.

    All methods are thread-safe and work in a notebook. Leaving a ``with`` block waits for all
    futures (unless an exception was raised) and closes the client. In asyncio, first ``await
    asyncio.to_thread(client.start)``, then ``await asyncio.wrap_future(client.submit(...))``.

    Args:
        network: Path of a ``network.toml``. The default is the same as on the command line.
        data_dir: Data folder of the publishing identity, with the command line's default.
        volunteer_timeout_s: Seconds to wait for a job's first volunteer; ``None`` waits forever.
        **terms: Default :class:`Terms` for every job.

    Raises:
        P2pfleetError: The terms are invalid.
    """

    def __init__(
        self,
        network: str | os.PathLike[str] | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        *,
        volunteer_timeout_s: float | None = VOLUNTEER_TIMEOUT_S,
        **terms: Unpack[Terms],
    ) -> None:
        opened = partial(open_client, network, data_dir, volunteer_timeout_s=volunteer_timeout_s)
        self._begin(opened, terms)

    @classmethod
    def local(cls, nodes: int | None = None, *, liars: int = 0, **terms: Unpack[Terms]) -> Self:
        """Create a client that computes on this machine alone.

        Tasks run as with ``--local``, and the model stays loaded between calls. Without ``liars``,
        their rows and inputs stay on disk for reuse; ``p2pfleet cache`` lists and deletes them.
        Other calls, and tasks with a term such as ``quorum``, start a test network of four
        volunteers, which stops with the client or the interpreter.

        Args:
            nodes: Start so many volunteers at once, and give them the tasks too. With one, the
                default quorum is 1. A job whose quorum is above this number gets a warning, unless
                this machine computes it too.
            liars: How many of them return wrong results.
            **terms: Default :class:`Terms` for every job.

        Returns:
            The client. Errors in starting the network are raised on first use.
        """
        client = cls.__new__(cls)
        client._begin(partial(local_client, LOCAL_NODES if nodes is None else nodes, liars), terms)
        if nodes is None and not liars:
            client._offline = client._own(offline_client)
            client._beside_gpu = client._own(partial(offline_client, gpu=True))
        else:
            client._background.start()
        return client

    def _begin(
        self,
        opened: Callable[[], AbstractAsyncContextManager[TrioClient]],
        terms: Mapping[str, Any],
    ) -> None:
        with _in_python():
            self._terms = checked_terms(terms)
        self._background = self._own(opened)
        self._offline: Background[TrioClient] | None = None
        self._beside_gpu: Background[TrioClient] | None = None
        self._owner: Client | None = None
        self._owed: set[PendingUnit] = set()

    def _own(
        self, opened: Callable[[], AbstractAsyncContextManager[TrioClient]]
    ) -> Background[TrioClient]:
        background = Background(opened, "p2pfleet-client")
        # Somebody who runs a cell of a notebook again forgets the client of the first time.
        weakref.finalize(self, background.stop, 0.0).atexit = False
        return background

    def start(self) -> Self:
        """Start the node now instead of on first use, which takes a few seconds.

        Returns:
            This client.

        Raises:
            P2pfleetError: The node cannot start, or the client is closed.
        """
        with _in_python():
            (self._offline or self._background).resource()
        return self

    def close(self) -> None:
        """Stop the client's node and cancel pending futures.

        Jobs from ``publish`` stay on disk and continue when a node next runs in the data folder.
        """
        self._background.stop()
        for node in filter(None, (self._offline, self._beside_gpu)):
            node.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Close, but first wait for all futures, as an executor does; not after an exception."""
        try:
            if kind is None:
                wait_for_all([unit.future() for unit in list(self._owed)])
        finally:
            self.close()

    def with_terms(self, **terms: Unpack[Terms]) -> Self:
        """Override the default terms, as in ``client.with_terms(quorum=3).submit(...)``.

        Args:
            **terms: The :class:`Terms` to override.

        Returns:
            A client that shares this client's node. Closing either closes both.

        Raises:
            P2pfleetError: The terms are invalid.
        """
        other = copy.copy(self)
        with _in_python():
            other._terms = merged(self._terms, checked_terms(terms))
            checked_terms(other._terms)
        other._owner = self
        return other

    # ---- single units ------------------------------------------------------------------------

    def submit(self, model: Model, /, **arrays: Array) -> Future[dict[str, Array]]:
        """Submit one unit. Calls made in quick succession are published as one job.

        Args:
            model: An ONNX file, a model folder, ``"hf:org/name"``, ONNX bytes or a ``ModelProto``.
            **arrays: The inputs by name. They are copied before the call returns.

        Returns:
            A future for the final outputs by name. It can be cancelled until it is done, and raises
            :class:`UnitFailed` if the unit fails.

        Raises:
            P2pfleetError: The model is refused, or an input has the wrong name, type or shape.
        """
        with _in_python():
            known = self._know(model)
            return self._enqueue(known, known.bundle(arrays)).future()

    def map(
        self, model: Model, batches: Iterable[Arrays | Array], **terms: Unpack[Terms]
    ) -> MapFutures:
        """Submit one unit per batch, up to 4,096 ahead of the consumer (32,768 if they are small).

        Args:
            model: An ONNX file, a model folder, ``"hf:org/name"``, ONNX bytes or a ``ModelProto``.
            batches: Dictionaries of arrays, or plain arrays if the model has one input.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            An iterator of futures like those of ``submit``, in input order. Its method
            ``error_bound`` tells how many of the results can be wrong. The whole call has the
            audits of one job of its size; an iterator without a length gets up to three times more.

        Raises:
            P2pfleetError: The model, the terms or a batch is invalid.
        """
        client = self.with_terms(**terms) if terms else self
        with _in_python():
            known = client._know(model)
        rest = enumerate(batches)
        ahead: deque[PendingUnit] = deque()
        call = MapCall(len(batches), counted=True) if isinstance(batches, Sized) else MapCall()
        owed = client._owed
        # An iterator may be endless, so it is read further ahead only as results are consumed.
        window, most = AHEAD_MAX if isinstance(batches, Sized) else AHEAD, AHEAD_MAX
        signature = known.signature

        def fill() -> None:
            nonlocal most
            largest = 0
            with known.batcher.held():
                for number, batch in rest:
                    call.items = max(call.items, number + 1)
                    try:
                        bundle = known.bundle(named(batch, signature))
                        ahead.append(client._enqueue(known, bundle, call))
                    except P2pfleetError as error:
                        for unit in ahead:  # their futures will never be handed out
                            unit.cancel()
                        told = fresh(error)
                        told.message = f"batch {number}: {told.message}"
                        raise told from None
                    if len(bundle) > largest:
                        largest = len(bundle)
                        size = largest + _output_bytes(signature, named(batch, signature))
                        most = max(AHEAD, min(most, AHEAD_BYTES // size))
                    if len(ahead) >= min(window, most):
                        return
                call.counted = True

        def futures() -> Generator[Future[dict[str, Array]]]:
            nonlocal window
            while ahead:
                yield ahead.popleft().future()
                # Half a window at a time: each refill becomes a job.
                if len(ahead) == min(window, most) // 2:
                    window = min(2 * window, AHEAD_MAX)
                    fill()

        def bound() -> ErrorBound:
            wait_for_all([unit.future() for unit in list(owed) if unit.call is call])
            return error_bound_of([part.result() for part in call.parts], "item")

        fill()
        return MapFutures(futures(), bound)

    def _know(self, model: Model) -> KnownModel:
        client = self._background.resource()
        known = client.known(model, self._terms)
        return known or self._background.call(client.know, model, self._terms)

    def _enqueue(
        self, known: KnownModel, bundle: bytes, call: MapCall | None = None
    ) -> PendingUnit:
        self._background.start()  # which says so if the client is closed
        unit = PendingUnit(bundle, self._answered, call)
        self._owed.add(unit)
        known.batcher.put(unit)
        return unit

    def _answered(self, unit: PendingUnit) -> None:
        # This callback also makes a future keep its client alive until it is answered.
        self._owed.discard(unit)

    # ---- whole jobs --------------------------------------------------------------------------

    def publish(self, job: Job) -> PublishedJob:
        """Validate and publish a job. Concerns about it are issued as :class:`JobWarning`.

        Args:
            job: The model, inputs and terms.

        Returns:
            A handle. The job is on disk and progresses whenever a node runs in the data folder.

        Raises:
            P2pfleetError: The model, inputs or terms are invalid.
        """
        with _in_python():
            client = self._background.resource()
            published = self._background.call(client.publish, job, self._terms)
        warn_caller(published.warnings)
        return PublishedJob(self, published)

    def estimate(self, job: Job) -> dict[str, Any]:
        """Estimate a job's cost from a local run of its first unit and the connected volunteers.

        Args:
            job: The job. It is validated but not published.

        Returns:
            A dictionary with ``units``, ``unit_seconds`` (on this machine), ``replicas`` (per
            unit), ``executions``, ``cpu_hours``, ``transfer_bytes``, ``energy_kwh``, ``seconds``
            (``None`` if nobody can compute it), ``seconds_alone``, ``limited_by``, ``line`` (the
            upload rate), ``audits``, ``wrong_share_max`` (the error bound if they find nothing),
            ``quorums`` (executions, time and bound for each choice of quorum), ``rests_on``
            (assumptions), and the job's ``warnings``, ``notes`` and ``terms``.

        Raises:
            P2pfleetError: The model, inputs or terms are invalid.
        """
        with _in_python():
            client = self._background.resource()
            return self._background.call(client.estimate, job, self._terms)

    # ---- tasks -------------------------------------------------------------------------------

    def _run_task(
        self, task: type[Task], items: Items, given: Mapping[str, Any], read: Reader[Result]
    ) -> Result:
        # Two calls, so that warnings come from the caller's thread, the first ones before the wait.
        with _in_python():
            asked = TaskCall(task, items, given, self._terms)
            alone = self._beside_gpu if asked.gpu else self._offline
            node = alone if alone and not asked.tries_voting else self._background
            client = node.resource()
            rows = node.call(client._publish_task, asked)
            try:
                warn_caller(rows.new_warnings())
                bound = node.call(client._collect, asked, rows)
            except BaseException:
                if node is alone:  # or it would keep all cores busy
                    with suppress(P2pfleetError):
                        node.call(rows.job.cancel)
                raise
            finally:
                rows.close()
            asked.report(bound, rows.new_warnings())
            return cast("Result", rows.result(read))

    # ---- training ----------------------------------------------------------------------------

    def fit(
        self,
        train_step: Model | TrainStep,
        params: Arrays | None,
        dataset: Arrays,
        *,
        rounds: int,
        optimizer: Optimizer = ADAM,
        aggregate: str = "mean",
        units: int = 8,
        units_a_round: int | None = None,
        seed: int = 0,
        checkpoint: str | os.PathLike[str] | None = None,
        on_round: Callable[[Round], object] | None = None,
        name: str = "fit",
        **terms: Unpack[Terms],
    ) -> Fitted:
        """Train a model with certified gradients that volunteers compute on shards of the data.

        Each round is one job and one optimizer step. Its job is deleted once the next has started.

        Args:
            train_step: The result of ``export.train_step``, or an ONNX model as described under
                ``training.Step``.
            params: Initial float32 parameters by name; ``None`` uses those of the train step.
            dataset: One array per data input, with rows along axis 0. May be memory-mapped.
            rounds: Total number of rounds, including those already in the checkpoint.
            optimizer: The update rule, such as :class:`SGD` or :class:`Adam`.
            aggregate: ``"mean"`` over all rows, or the element-wise ``"median"`` over units, which
                tolerates wrong gradients in fewer than half of them and assumes equal unit sizes.
            units: Number of shards that the shuffled data is split into.
            units_a_round: Maximum number of shards per round; ``None`` uses all.
            seed: Seed for shuffling.
            checkpoint: A safetensors file, replaced after each round. If it exists, training
                resumes from it; the optimizer's hyperparameters may differ.
            on_round: Called with a :class:`Round` after each round.
            name: Prefix of the job names.
            **terms: :class:`Terms` that override the client's defaults.

        Returns:
            The trained parameters and the loss of each round.

        Raises:
            UnitFailed: Volunteers could not compute a gradient.
            P2pfleetError: An argument or the checkpoint is invalid, or training diverged.
        """
        with _in_python():
            plan = Plan(
                rounds, optimizer, aggregate, units, units_a_round, seed, checkpoint, on_round
            )
            step = step_of(train_step, params)
            usual = self._terms.keys() | terms.keys()
            if not usual & {"exact", "tolerance"}:
                terms = {**terms, "tolerance": True}
            kept = checkpoint is not None
            with self._background.resource().folder() as folder:
                compute = Volunteers(
                    folder, self.publish, name, terms, kept=kept, learned=step.parameters
                )
                fitted = fit(step, dataset, plan, compute)
                compute.forget()
                return fitted

    def status(self) -> dict[str, Any]:
        """Return the node's status as a dictionary, like ``p2pfleet status --json``."""
        with _in_python():
            node = self._background
            if self._offline and self._offline.is_started and not node.is_started:
                node = self._offline
            return node.call(node.resource().status)


class PublishedJob:
    """Handle to a job, returned by :meth:`Client.publish`.

    Attributes:
        id: The job id, as accepted by ``p2pfleet job show``.
        warnings: Reasons why volunteers may disagree on the results.
        notes: Remarks on the checks made before publishing.
        terms: The terms in effect.
    """

    def __init__(self, client: Client, job: TrioJob) -> None:
        self._client = client
        self._job = job
        self._call = _in_python()(client._background.call)
        self.id = job.id
        self.warnings = job.warnings
        self.notes = job.notes
        self.terms = job.terms

    def __repr__(self) -> str:
        return f"<PublishedJob {self.id[:12]}>"

    def progress(self) -> Progress:
        """Return the job's current :class:`Progress`."""
        return self._call(self._job.progress)

    def error_bound(self) -> ErrorBound:
        """Return the :class:`ErrorBound` of the results that are settled now.

        It does not cover results that are only certified, or those of a ``job retry``.
        """
        return self._call(self._job.error_bound)

    def results(self, *, final: bool = False) -> Iterator[UnitResult]:
        """Iterate over results as they arrive, until the job ends.

        Args:
            final: Wait until each result is final. Otherwise a unit is yielded once it is
                certified, and again if that result is overturned.

        Yields:
            A :class:`UnitResult` for each unit that succeeds or fails.

        Raises:
            P2pfleetError: No volunteer joined in time, or outputs are missing.
        """
        results = self._job.result_groups(final=final)
        # After Ctrl-C the cancelled step may still be unwinding, and a running generator cannot be
        # closed.
        stepping = trio.Lock()

        async def following() -> list[UnitResult] | None:
            async with stepping:
                return await anext(results, None)

        async def close() -> None:
            async with stepping:
                await results.aclose()

        try:
            while (group := self._call(following)) is not None:
                yield from group
        finally:
            with suppress(P2pfleetError):
                self._call(close)

    @property
    def certificates(self) -> dict[int, dict[str, Any]]:
        """The output digest and vote references of each certified unit, by unit index."""
        return self._call(self._job.certificates)

    def wait(self, timeout_s: float | None = None) -> Progress:
        """Block until the job ends.

        Args:
            timeout_s: Seconds to wait; ``None`` sets no limit.

        Returns:
            The final progress.

        Raises:
            TimeoutError: The timeout expired. The job continues.
            P2pfleetError: No volunteer joined in time.
        """

        async def waiting() -> Progress:
            with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
                return await self._job.wait()
            raise TimeoutError(f"job {self.id[:12]} has not ended after {timeout_s} s")

        return self._call(waiting)

    def save(
        self,
        to: str | os.PathLike[str],
        *,
        format: str | None = None,
        stack: bool = False,
        wait: bool = True,
    ) -> Path:
        """Wait for the job to end, then write its results.

        A folder gets outputs and certificates, which ``p2pfleet verify`` checks on any machine. A
        table gets the rows in input order, with the input's columns or file name and an ``error``
        column. An array file gets one array per output ``y``, and ``y.unit`` with each row's unit.
        A file gets signed evidence beside it, in ``FILE.evidence``, so ``verify`` checks it too.

        An earlier output is renamed if it has results that the new one lacks, and stays in place if
        the new one would have none. A :class:`JobWarning` says so, and counts what has no result
        once the job has ended.

        Args:
            to: A results folder, or a ``.parquet``, ``.csv``, ``.tsv``, ``.jsonl``, ``.npz``
                or ``.safetensors`` file.
            format: File format, such as ``"npz"``, if the name does not imply one.
            stack: In a file, store one row per unit instead of concatenating along axis 0.
            wait: With ``False``, write the results that are final so far.

        Returns:
            The path written.

        Raises:
            UnitFailed: The job has ended without a result, so an earlier output stays in place.
            P2pfleetError: The destination is unusable, or no volunteer joined in time.
        """
        return self._call(partial(self._job.save, to, format=format, stack=stack, wait=wait))

    def table(self, *, wait: bool = True) -> pa.Table:
        """Wait for the job and return its results as an Arrow table.

        Args:
            wait: With ``False``, return at once; unfinished rows have an ``error``.

        Returns:
            The rows in input order, with the columns that :meth:`save` writes to Parquet.

        Raises:
            P2pfleetError: No volunteer joined in time, or pyarrow is not installed.
        """
        return self._call(partial(self._job.table, wait=wait))

    def cancel(self, *, collect: bool = True) -> None:
        """Stop the work at once, and end the job when its results are fetched and checked.

        If the nodes that hold them cannot be reached, a :class:`JobWarning` says so, and the node
        collects them later.

        Args:
            collect: With ``False``, results that are not final yet are deleted instead.
        """
        self._call(partial(self._job.cancel, collect=collect))

    def remove(self) -> None:
        """Delete the job's inputs and results from the data folder. Saved copies are kept.

        Otherwise a finished job is deleted only if it was saved and its room is needed.

        Raises:
            P2pfleetError: The job is still active.
        """
        self._call(self._job.remove)


@contextmanager
def _in_python() -> Iterator[None]:
    """Name options as keywords, and raise errors with a traceback that ends here."""
    try:
        with for_caller(keywords=True):
            yield
    except P2pfleetError as error:
        raise fresh(error) from None


def _output_bytes(signature: ModelSignature, arrays: Arrays) -> int:
    """Guess the size of a unit's outputs, taking each free axis as the longest of its inputs."""
    longest = max((axis for array in arrays.values() for axis in np.shape(array)), default=1)
    return sum(
        np.dtype(spec.dtype).itemsize * math.prod(axis or longest for axis in spec.shape)
        for spec in signature.outputs
    )
