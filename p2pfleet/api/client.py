"""The client for scripts, notebooks and asyncio: nothing in it has to be awaited.

    with Client(network="lab.toml") as client:
        future = client.submit("model.onnx", x=array)
        print(future.result()["y"])

A node that publishes runs in a thread of this process from the first use to ``close``, unless one
runs in the data folder already. A notebook may wait for results although its event loop runs. In
asyncio, first ``await asyncio.to_thread(client.start)``, since that takes some seconds, and then
``await asyncio.wrap_future(client.submit(...))``.
"""

from __future__ import annotations

import math
import os
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self, Unpack

import trio

from p2pfleet.adapters.inputs import Array
from p2pfleet.api.background import Background
from p2pfleet.api.files import Arrays, Model, named
from p2pfleet.api.fit import TrainStep, Volunteers, step_of
from p2pfleet.api.job import JobWarning, Progress, TrioJob, UnitResult
from p2pfleet.api.local import local_client
from p2pfleet.api.terms import Terms, checked_terms, in_python, merged
from p2pfleet.api.trio_client import Job, KnownModel, TrioClient, open_client
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import PATIENCE_S
from p2pfleet.training import ADAM, Fitted, Optimizer, Plan, Round, fit

AHEAD = 4_096


class Client:
    """Has models computed by the volunteers of a network.

    ``network`` is the path of a ``network.toml``, ``data_dir`` the folder of the identity that
    publishes; both default as on the command line. ``patience_s``: how long no volunteer at all may
    come to a job before it is given up; ``None``: for ever. The other words are :class:`Terms` that
    hold for every job which says nothing else.

    Whatever is wrong raises :class:`P2pfleetError`: one sentence on what happened, one on what to
    do. Every method may be called from any thread.
    """

    def __init__(
        self,
        network: str | os.PathLike[str] | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        *,
        patience_s: float | None = PATIENCE_S,
        **terms: Unpack[Terms],
    ) -> None:
        self._begin(partial(open_client, network, data_dir, patience_s=patience_s), terms)

    @classmethod
    def local(cls, nodes: int = 4, *, liars: int = 0, **terms: Unpack[Terms]) -> Self:
        """A client with a network of its own, for trying things: ``nodes`` volunteers on this
        machine, each a process, the last ``liars`` of them told to lie.

        They start while you go on, which takes some seconds, and end with the client, or with the
        interpreter, however that ends.
        """
        client = cls.__new__(cls)
        client._begin(partial(local_client, nodes, liars), terms)
        client._background.start()
        return client

    def _begin(
        self,
        opened: Callable[[], AbstractAsyncContextManager[TrioClient]],
        terms: Mapping[str, Any],
    ) -> None:
        with _in_python():
            self._terms = checked_terms(terms)
        self._background = Background(opened, "p2pfleet-client")
        # Somebody who runs a cell of a notebook again forgets the client of the first time.
        self._forgotten = weakref.finalize(self, self._background.stop, 0.0)
        self._forgotten.atexit = False
        self._owner: Client | None = None
        self._owed: set[Future[dict[str, Array]]] = set()

    def start(self) -> Self:
        """Start the node now rather than with the first job, and wait until it runs."""
        with _in_python():
            self._background.resource()
        return self

    def close(self) -> None:
        """End the node. What is not computed yet is cancelled, but for jobs of ``publish``: they
        are on disk, and go on whenever a node runs in the data folder."""
        self._background.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close, but first wait for all futures, as an executor does; not after an exception."""
        try:
            if kind is None:
                wait(list(self._owed))
        finally:
            self.close()

    def with_terms(self, **terms: Unpack[Terms]) -> Self:
        """The same client with other terms for its jobs, as in
        ``client.with_terms(quorum=3).submit(...)``; closing one of the two closes the other.
        """
        other = type(self).__new__(type(self))
        with _in_python():
            other._terms = merged(self._terms, checked_terms(terms))
            checked_terms(other._terms)
        other._background = self._background
        other._forgotten = self._forgotten
        other._owner = self
        other._owed = self._owed
        return other

    # ---- single units ------------------------------------------------------------------------

    def submit(self, model: Model, /, **arrays: Array) -> Future[dict[str, Array]]:
        """Have ``model`` computed for one unit, its inputs given by name; the future's result is
        the dictionary of its outputs, once they are final.

        Names, types and shapes are checked here, before anything is sent, and the arrays are
        copied. Calls within a moment travel as one job. The future's exception says why there is no
        answer; ``cancel`` works until there is one. The first call waits for the node to start.
        """
        with _in_python():
            return self._wish(self._know(model), arrays)

    def map(
        self, model: Model, batches: Iterable[Arrays | Array], **terms: Unpack[Terms]
    ) -> Iterator[Future[dict[str, Array]]]:
        """A future for each of ``batches``, in their order; each is one unit: a dictionary of
        arrays, or the array of a model with one input.

        Up to 4,096 of them are submitted ahead of the one that you are at.
        """
        client = self.with_terms(**terms) if terms else self
        with _in_python():
            known = client._know(model)
        rest = enumerate(batches)
        ahead: deque[Future[dict[str, Array]]] = deque()

        def fill() -> None:
            while len(ahead) < AHEAD and (following := next(rest, None)) is not None:
                number, batch = following
                with _in_python(f"batch {number}: "):
                    ahead.append(client._wish(known, named(batch, known.signature)))

        def futures() -> Iterator[Future[dict[str, Array]]]:
            while ahead:
                yield ahead.popleft()
                fill()

        fill()
        return futures()

    def _know(self, model: Model) -> KnownModel:
        client = self._background.resource()
        known = client.known(model, self._terms)
        return known or self._background.call(client.know, model, self._terms)

    def _wish(self, known: KnownModel, arrays: Arrays) -> Future[dict[str, Array]]:
        self._background.start()  # which says so if the client is closed
        answer: Future[dict[str, Array]] = Future()
        bundle = known.bundle(arrays)
        self._owed.add(answer)
        answer.add_done_callback(partial(_answered, self))
        known.batcher.put(bundle, answer)
        return answer

    # ---- whole jobs --------------------------------------------------------------------------

    def publish(self, job: Job) -> PublishedJob:
        """Publish a job of many units. When this returns, everything about it was checked, and it
        is on disk: it goes on after this program, whenever a node runs in the data folder."""
        with _in_python():
            client = self._background.resource()
            published = self._background.call(client.publish, job, self._terms)
        for text in published.warnings:
            warnings.warn(text, JobWarning, stacklevel=2)
        return PublishedJob(self, published)

    def estimate(self, job: Job) -> dict[str, Any]:
        """What a job would take, estimated from its first unit, which runs here, and from who is
        connected now. Everything is checked as for ``publish``, and nothing is published.

        ``units``; ``unit_seconds`` on this machine; ``replicas`` of a unit and ``executions`` in
        all; ``cpu_hours``; ``transfer_bytes`` over the network; ``energy_kwh``; ``seconds`` until
        the job is over (``None`` if no volunteer is there). ``rests_on`` tells of each what it
        rests on; ``warnings``, ``notes`` and ``terms`` are those of the job.
        """
        with _in_python():
            client = self._background.resource()
            return self._background.call(client.estimate, job, self._terms)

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
        """Train a model: in each round volunteers compute certified gradients over shards of the
        data, and the optimizer makes one step of them.

        ``train_step`` is what ``p2pfleet.export.train_step`` makes, or an ONNX model that takes the
        parameters by name and a batch, and gives ``loss`` (one float32, the mean over the batch)
        and ``grad.P`` for each parameter P. ``params`` are the float32 arrays to begin with, by
        name; ``None``: those of the train step. ``dataset`` has an array for each other input, with
        a row of the data at each place of the first axis; it may be memory-mapped.

        The data are shuffled by ``seed`` and cut into so many ``units``, of which a round takes
        ``units_a_round`` (default: all). ``aggregate`` is ``"mean"``, over all rows, or
        ``"median"``, of each element over the units: that bears wrong gradients in less than half
        of them, and wants units of equal size. Training ends when ``rounds`` are over, in all.

        After each round ``on_round`` is called with a :class:`Round`, and the file ``checkpoint``
        (safetensors) is replaced. If it is there at the beginning, training goes on from it, as if
        it had never stopped; the optimizer's numbers may be others then.
        Each round is a job, which goes from the publisher's disk once the next one is under way.

        Floating outputs are compared with a tolerance unless ``terms`` say something else. Raises
        :class:`P2pfleetError`, a :class:`UnitFailed` if volunteers cannot compute a gradient.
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
                compute = Volunteers(folder, self.publish, name, terms, kept=kept)
                fitted = fit(step, dataset, plan, compute)
                compute.forget()
                return fitted

    def status(self) -> dict[str, Any]:
        """What the publishing node says of itself, as ``p2pfleet status --json`` does."""
        with _in_python():
            return self._background.call(self._background.resource().status)


class PublishedJob:
    """A job that goes on by itself; ``id`` is what ``p2pfleet job show`` wants."""

    def __init__(self, client: Client, job: TrioJob) -> None:
        self._client = client
        self._job = job
        self._call = client._background.call
        self.id = job.id
        self.warnings = job.warnings
        self.notes = job.notes
        self.terms = job.terms

    def __repr__(self) -> str:
        return f"<PublishedJob {self.id[:12]}>"

    def progress(self) -> Progress:
        """How far it is: units by state, volunteers, and why it does not move if it does not."""
        with _in_python():
            return self._call(self._job.progress)

    def results(self, *, final: bool = False) -> Iterator[UnitResult]:
        """Each unit as soon as it is certified or has failed, until the job is over; its ``state``
        says whether that is final.

        A unit comes once; only if its certified answer turns out to be wrong it comes again, with
        the right one. With ``final`` nothing comes before it is final. Raises
        :class:`P2pfleetError` if no volunteer comes.
        """
        results = self._job.results(final=final)

        async def following() -> UnitResult | None:
            return await anext(results, None)

        try:
            while True:
                with _in_python():
                    result = self._call(following)
                if result is None:
                    return
                yield result
        finally:
            with suppress(P2pfleetError):
                self._call(results.aclose)

    @property
    def certificates(self) -> dict[int, dict[str, Any]]:
        """By unit, the digest of its outputs and pointers to the votes for it, as far as it is
        certified; ``save`` adds what a stranger needs to check them."""
        with _in_python():
            return self._call(self._job.certificates)

    def wait(self, timeout_s: float | None = None) -> Progress:
        """Return when the job is over. Raises :class:`P2pfleetError` if no volunteer comes, and
        ``TimeoutError`` after ``timeout_s`` seconds; the job goes on then."""

        async def waiting() -> Progress:
            with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
                return await self._job.wait()
            raise TimeoutError(f"the job {self.id[:12]} is not over after {timeout_s} s")

        with _in_python():
            return self._call(waiting)

    def save(
        self, to: str | os.PathLike[str], *, format: str | None = None, stack: bool = False
    ) -> Path:
        """Write what is final so far to ``to``; its path.

        A folder (new or empty) gets outputs and certificates; ``p2pfleet verify`` checks them, on
        any machine. A file gets the outputs alone, in the order of the inputs: ``results.npz``,
        ``.safetensors`` or ``.parquet``, or any name with its ``format``, as ``"npz"``.

        In a file each output is one array: what the units gave, joined along the first axis, or
        with ``stack`` one row a unit. Beside ``y`` lies ``y.unit`` (in a parquet file: ``unit``),
        the unit that each row is of. A unit without an answer has no rows.
        """
        with _in_python():
            return self._call(partial(self._job.save, to, format=format, stack=stack))

    def cancel(self) -> None:
        """End the job; answers that are certified stay."""
        with _in_python():
            self._call(self._job.cancel)

    def remove(self) -> None:
        """Delete the job from the disk, with its inputs and results; what ``save`` wrote stays.

        Without it jobs are kept; when the disk quota (``disk_mb``) is used up, those make room that
        are over and were saved. Raises :class:`P2pfleetError` while the job goes on.
        """
        with _in_python():
            self._call(self._job.remove)


@contextmanager
def _in_python(where: str = "") -> Iterator[None]:
    """Raises the sentence here, and not from the depths where it was found."""
    try:
        yield
    except P2pfleetError as error:
        told = in_python(error)
        told.message = where + told.message
        raise told from None


def _answered(client: Client, answer: Future[dict[str, Array]]) -> None:
    """Through this callback whoever holds a future holds its client: else it might be forgotten
    and end before it has answered."""
    client._owed.discard(answer)
