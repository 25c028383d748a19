"""The trio client, on which the synchronous ``Client`` is built.

async with open_client(network="network.toml") as client:
    outputs = await client.compute("model.onnx", x=array)
"""

from __future__ import annotations

import os
import warnings
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import (
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    nullcontext,
)
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Unpack, cast

import numpy as np
import trio

from p2pfleet.api.errors import checked_terms, fresh
from p2pfleet.api.files import Arrays, Files, Model, named, write_arrays
from p2pfleet.api.job import JobWarning, TrioJob, warn_caller
from p2pfleet.api.link import EmbeddedLink, open_link
from p2pfleet.api.pending import Outputs, PendingUnit
from p2pfleet.api.status import Status
from p2pfleet.api.submit_batcher import SubmitBatcher
from p2pfleet.api.task_methods import (
    Items,
    Reader,
    Result,
    Table,
    TaskCall,
    TaskMethods,
    asynchronous,
)
from p2pfleet.api.task_rows import TaskRows
from p2pfleet.api.terms import Terms
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.convert import Converter
from p2pfleet.convert.preflight import Preflight
from p2pfleet.core.errors import P2pfleetError, for_caller, usage_error
from p2pfleet.core.model.notes import Note
from p2pfleet.evidence.error_bound import ErrorBound
from p2pfleet.evidence.row_text import counted
from p2pfleet.local.cache import row_folders
from p2pfleet.local.gpu_volunteer import GpuVolunteer, usable_gpus
from p2pfleet.local.nodes import local_terms
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import ControlMethod, Link
from p2pfleet.ports.replies.jobs import CAPACITY, ESTIMATE, SUBMIT, Capacity, Findings, SubmitReply
from p2pfleet.ports.replies.sandbox import SIGNATURE
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.publishing.command.task_request import start_task
from p2pfleet.publishing.node.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S
from p2pfleet.publishing.records.input_files import input_files, input_paths
from p2pfleet.publishing.records.keywords import check_complete, merged, request_from, with_files
from p2pfleet.publishing.records.request import Series, SubmitRequest
from p2pfleet.system.sleep import staying_awake
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.bundle_file import SUFFIX, lent, write_bundles
from p2pfleet.tables.inputs.bundles import BundleEncoder
from p2pfleet.tables.inputs.formats import is_table, write_table_input
from p2pfleet.tables.outputs.output_guard import claimed
from p2pfleet.tasks.builder import PreparedTask
from p2pfleet.tasks.task import Task

_PATHS = (str, os.PathLike)
_LIMITS = ("memory_mb", "cpu_s", "output_mb")

AnyPath = str | os.PathLike[str]


Inputs = AnyPath | Iterable[AnyPath] | Table | Arrays | Array | Iterable[Arrays] | Iterable[Array]


class Job:
    """A model and its inputs, ready to publish.

    Args:
        model: An ONNX file, a model folder, ``"hf:org/name"``, ONNX bytes or a ``ModelProto``.
        inputs: Files of arrays (``.npz``, ``.npy``, ``.safetensors``) or tables (CSV, TSV, JSONL,
            Parquet), folders or patterns such as ``"scans/*.npy"``; or a DataFrame or Arrow table;
            or a dictionary of arrays, as one unit; or an iterable of dictionaries, read one unit at
            a time. A plain array can replace a dictionary if the model has one input.
        split: Split files or arrays along an axis: ``"0:50"`` makes units of 50 rows.
        unit_seconds: Split into units of about this duration, along the axis that ``split`` names
            (default 0).
        columns: The columns of a table that are the model's features, or ``"first:last"``.
        sheet: The sheet of an Excel workbook.
        header: A table's header line from 1, ``"1-2"`` or ``"none"``.
        name: Display name of the job.
        **terms: :class:`Terms` that override the client's defaults.

    Raises:
        P2pfleetError: The terms are invalid.
    """

    def __init__(
        self,
        model: Model,
        inputs: Inputs,
        *,
        split: str | None = None,
        unit_seconds: float | None = None,
        columns: Sequence[str] | str | None = None,
        sheet: str | None = None,
        header: int | str | None = None,
        name: str | None = None,
        **terms: Unpack[Terms],
    ) -> None:
        self.model = model
        self.inputs = inputs
        self.split = split
        self.unit_seconds = unit_seconds
        self.columns = columns
        self.sheet = sheet
        self.header = header
        self.name = name
        self.terms: Mapping[str, Any] = checked_terms(terms)

    def _fields(self) -> dict[str, Any]:
        """Return the fields of the ``SubmitRequest`` that are not terms."""
        names = "split", "unit_seconds", "columns", "sheet", "header"
        return {name: getattr(self, name) for name in names}


class KnownModel:
    """A model that the node has validated, and the batcher that publishes its units.

    Attributes:
        bundle: Copies one unit's inputs into a bundle, warning once of each type conversion.
    """

    def __init__(self, signature: ModelSignature, batcher: SubmitBatcher) -> None:
        self.signature = signature
        self.batcher = batcher
        self.bundle = BundleEncoder(signature, self._warn)
        self._warned: set[str] = set()

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            warn_caller([text])


class TrioClient:
    """The trio counterpart of :class:`Client`, created by :func:`open_client`."""

    def __init__(
        self,
        link: Link,
        nursery: trio.Nursery,
        files: Files,
        timeout_s: float | None,
        terms: Mapping[str, Any],
    ) -> None:
        self._link = link
        self._nursery = nursery
        self._files = files
        self._timeout_s = timeout_s
        self._terms = terms
        self._token = trio.lowlevel.current_trio_token()
        self._looking = trio.Lock()
        self._known: dict[Any, KnownModel] = {}
        self._keep: Callable[[TaskCall, str, bool], Awaitable[None]] | None = None
        self._volunteers: int | None = None  # of a local network, which cannot grow
        self._has_liars = False

    # ---- single units ------------------------------------------------------------------------

    async def compute(self, model: Model, /, **arrays: Array) -> Outputs:
        """Compute one unit. Calls made in quick succession are published as one job.

        Args:
            model: An ONNX file, a model folder, ``"hf:org/name"``, ONNX bytes or a ``ModelProto``.
            **arrays: The inputs by name.

        Returns:
            The final outputs by name.

        Raises:
            P2pfleetError: The model or an input is invalid, or the unit failed.
        """
        known = await self.know(model, self._terms)
        done = trio.Event()
        unit = PendingUnit(known.bundle(arrays), lambda _: self._token.run_sync_soon(done.set))
        answer = unit.future()
        known.batcher.put(unit)
        try:
            await done.wait()
        finally:
            answer.cancel()
        return answer.result()

    async def know(self, model: Model, terms: Mapping[str, Any]) -> KnownModel:
        """Load and validate ``model`` for use under ``terms``, and cache it. Used by ``Client``."""
        path = await trio.to_thread.run_sync(self._files.model, model)
        key = self._key(path, terms)
        async with self._looking:
            known = self._known.get(key)
            if known is None:
                self._request(terms)  # refuses them before a unit is queued
                signature = await self._signature(path, terms)

                async def publish(bundles: Sequence[bytes], series: Series | None) -> TrioJob:
                    # Whoever cancels a future must not end a job that others wait for.
                    request = self._request({**terms, "resume": False}, series=series)
                    job = self._job(await self._ask_units(SUBMIT, request, path, bundles))
                    for text in job.warnings:
                        warnings.warn(text, JobWarning, stacklevel=2)
                    return job

                batcher = SubmitBatcher(publish, self._token)
                known = self._known[key] = KnownModel(signature, batcher)
                self._nursery.start_soon(batcher.run)
        return known

    def known(self, model: Model, terms: Mapping[str, Any]) -> KnownModel | None:
        """Return the cached result of ``know``, or ``None``. Thread-safe."""
        path = self._files.model(model)
        return self._known.get(self._key(path, terms))

    def _key(self, path: Path, terms: Mapping[str, Any]) -> Any:
        try:
            status = path.stat()
            written = status.st_mtime_ns, status.st_size
        except OSError:
            written = 0, 0  # whoever reads it will say what is wrong
        return path, written, repr(sorted(terms.items()))

    async def _signature(self, path: Path, terms: Mapping[str, Any]) -> ModelSignature:
        limits = {word: terms[word] for word in _LIMITS if word in terms}
        with self._plain():
            return await SIGNATURE.call(self._link, model=str(path), **limits)

    # ---- whole jobs --------------------------------------------------------------------------

    async def publish(self, job: Job, terms: Mapping[str, Any] | None = None) -> TrioJob:
        """Validate and publish a job.

        Args:
            job: The model, inputs and terms.
            terms: Defaults to use instead of the client's.

        Returns:
            A handle. The job is on disk and progresses whenever a node runs in the data folder.

        Raises:
            P2pfleetError: The model, inputs or terms are invalid.
        """
        with staying_awake():  # until the node has the job, and does so itself
            return self._job(await self._ask(SUBMIT, job, terms))

    async def estimate(self, job: Job, terms: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Return the figures of :meth:`Client.estimate`. Arguments and errors: ``publish``."""
        found = await self._ask(ESTIMATE, job, terms)
        return {**found, "notes": [*map(str, found["notes"])]}

    # ---- tasks -------------------------------------------------------------------------------

    embed = asynchronous(TaskMethods.embed)
    classify = asynchronous(TaskMethods.classify)
    transcribe = asynchronous(TaskMethods.transcribe)
    entities = asynchronous(TaskMethods.entities)
    train = asynchronous(TaskMethods.train)
    rerank = asynchronous(TaskMethods.rerank)
    generate = asynchronous(TaskMethods.generate)

    async def _run_task(
        self, task: type[Task], items: Items, given: Mapping[str, Any], read: Reader[Result]
    ) -> Result:
        asked = TaskCall(task, items, given, self._terms)
        rows = await self._publish_task(asked)
        try:
            warn_caller(rows.new_warnings())
            bound = await self._collect(asked, rows)
        finally:
            await _closed(rows.close)
        asked.report(bound, rows.new_warnings())
        return cast("Result", await trio.to_thread.run_sync(rows.result, read))

    async def _collect(self, asked: TaskCall, rows: TaskRows) -> ErrorBound:
        """Collect a task's rows. A local client records before and after whether it has them."""
        if self._keep is not None:
            await self._keep(asked, rows.job.id, False)
        bound = await rows.collect()
        if self._keep is not None:
            await self._keep(asked, rows.job.id, True)
        return bound

    async def _publish_task(self, asked: TaskCall) -> TaskRows:
        """Publish a task, and return its empty rows. Used by ``Client``.

        Of a long input, only the first part is published yet. The caller must close the rows.
        """
        task, source, terms, status = asked.task, asked.source, asked.terms, asked.status
        if not isinstance(source.model, _PATHS):
            raise usage_error(
                f"the model of a task cannot be of type {type(source.model).__name__}.",
                'Pass an ONNX file beside its configuration, a model folder, or "hf:org/name".',
            )

        def progress(count: int) -> None:
            trio.from_thread.check_cancelled()
            status.update(f"{counted(count, 'row')} read")

        def step(text: str) -> None:
            trio.from_thread.check_cancelled()
            status.update(text)

        def ready(first: PreparedTask) -> None:
            status.noun = first.noun
            status.update(f"{counted(first.count, 'row')} read; testing the model", now=True)

        agreed = source.install_converter
        request, early = self._request({"resume": True, **terms}, weighted=True), list[str]()
        local, alone = self._volunteers is not None, self._volunteers == 0

        def ask(params: dict[str, Any]) -> Capacity:
            return trio.from_thread.run(partial(CAPACITY.call, self._link, **params))

        def tell(concerns: Sequence[str], notes: Sequence[str]) -> None:
            early.extend(concerns)
            for text in (*notes, *concerns):
                status.note(text)

        announce = Preflight(request, None if alone else ask, tell, patient=self._timeout_s is None)
        converter = Converter(
            lambda _: agreed, step, status.shown, agreed, status.note, announce=announce,
            warn=lambda text: tell([text], ()),
        )  # fmt: skip
        scratch, data_dir = ExitStack(), self._files.data_dir
        gpu = await self._gpu_volunteer(converter, status) if asked.gpu else None
        if alone:
            request = local_terms(request.changed(gpu=gpu is not None))
            alone = gpu is None

        def start() -> Preparation:
            to = asked.output[0] if asked.output else None
            scratch.enter_context(claimed(to, input_paths(source.items) if to else ()))
            tries_voting = local and (self._has_liars or asked.tries_voting)
            parts = start_task(
                task, source, request, data_dir, scratch.enter_context(self._files.folder()),
                converter, progress, output=to,
                folders=() if tries_voting else row_folders(data_dir, local),
            )  # fmt: skip
            scratch.callback(parts.close)
            return parts

        try:
            with self._plain(), staying_awake():
                parts = await trio.to_thread.run_sync(start)
                parts.when_ready(ready)
                if gpu is not None:
                    await scratch.enter_context(closing(gpu)).join(
                        self._link, request.privacy.volunteers
                    )
                answer = await parts.submit(self._link)
                answer["warnings"][:0] = early
                return TaskRows(asked, parts, answer, self._job(answer), scratch, alone, gpu)
        except BaseException:
            await _closed(scratch.close)
            raise
        finally:
            status.clear()

    async def _gpu_volunteer(self, converter: Converter, status: Status) -> GpuVolunteer | None:
        """Return the volunteer for this machine's GPU, not yet started; ``None`` if it has none."""
        data_dir = self._files.data_dir
        settings = data_dir if self._volunteers is None else default_data_dir()
        with self._plain():
            devices = await trio.to_thread.run_sync(usable_gpus, settings, converter)
        return None if devices is None else GpuVolunteer(data_dir, devices, status.note)

    # ---- requests ----------------------------------------------------------------------------

    def _job(self, answer: SubmitReply) -> TrioJob:
        return TrioJob(self._link, answer, self._timeout_s, self._files)

    async def _ask[Checked: Findings](
        self, method: ControlMethod[Checked], job: Job, terms: Mapping[str, Any] | None
    ) -> Checked:
        """Write the job's inputs to disk if necessary, and call the node's ``method``."""
        terms = merged(self._terms if terms is None else terms, job.terms)
        inputs: Any = [job.inputs] if isinstance(job.inputs, _PATHS) else job.inputs
        if isinstance(inputs, list | tuple) and all(isinstance(one, _PATHS) for one in inputs):
            with self._plain():  # before the model is downloaded
                await trio.to_thread.run_sync(input_files, map(_expanded, inputs))
        path = await trio.to_thread.run_sync(self._files.model, job.model)
        name = self._files.model_name(job.model) if job.name is None else job.name
        request = self._request(terms, method is ESTIMATE, name=name, **job._fields())
        if is_table(inputs):
            with self._files.folder() as folder, self._plain():
                table = await trio.to_thread.run_sync(write_table_input, inputs, folder)
                return await self._ask_files(method, request, path, [table])
        if isinstance(inputs, np.ndarray):
            inputs = named(inputs, await self._signature(path, terms))
        if isinstance(inputs, Mapping):
            with self._files.folder() as folder:
                await trio.to_thread.run_sync(write_arrays, folder / "inputs.npz", inputs)
                return await self._ask_files(method, request, path, [folder])
        if not isinstance(inputs, Iterable):
            raise usage_error(
                f"unsupported inputs type {type(inputs).__name__}.",
                "Pass files, a dictionary of arrays, or one such dictionary per unit.",
            )
        # In a thread: it may take its time.
        paths, units = await trio.to_thread.run_sync(_told_apart, iter(inputs))
        if paths:
            return await self._ask_files(method, request, path, paths)
        if any(value is not None for value in job._fields().values()):
            raise usage_error(
                "split, unit_seconds and table options do not apply to an iterable of units.",
                "Omit them, or pass one dictionary of arrays.",
            )
        signature = await self._signature(path, terms)
        notes: dict[str, None] = {}
        bundles = _bundles(units, signature, notes.setdefault)
        answer = await self._ask_units(method, request, path, bundles)
        answer["notes"][:0] = map(Note, notes)
        return answer

    async def _ask_units[Checked: Findings](
        self,
        method: ControlMethod[Checked],
        request: SubmitRequest,
        model: Path,
        bundles: Iterable[bytes],
    ) -> Checked:
        embedded = isinstance(self._link, EmbeddedLink)
        in_memory = bundles if embedded and isinstance(bundles, list) else []
        with self._files.folder() as folder:
            file = folder / f"inputs{SUFFIX}"
            await trio.to_thread.run_sync(write_bundles, file, () if in_memory else bundles)
            with lent(file, in_memory) if in_memory else nullcontext():
                return await self._ask_files(method, request, model, [file])

    async def _ask_files[Checked: Findings](
        self,
        method: ControlMethod[Checked],
        request: SubmitRequest,
        model: Path,
        inputs: Sequence[AnyPath],
    ) -> Checked:
        paths = list(map(_expanded, inputs))
        with self._plain():
            request = await trio.to_thread.run_sync(with_files, request, model, paths)
            return await method.call(self._link, **request.params())

    def _request(
        self, terms: Mapping[str, Any], estimate: bool = False, **fields: Any
    ) -> SubmitRequest:
        """Return a checked request that lacks only its files."""
        nodes = self._volunteers
        if nodes == 1 and terms.get("quorum") is None and terms.get("confidence") is None:
            terms = {**terms, "quorum": 1}
        with self._plain():
            request = request_from(terms, **fields)
            check_complete(request)
        if (
            nodes
            and (votes := request.checking.least_votes) > nodes
            and not (request.publisher_computes or estimate)
        ):
            text = (
                f"the job cannot finish: the quorum is {votes}, but this local network has only "
                f"{counted(nodes, 'volunteer')}. "
                f"Pass quorum={nodes}, or start Client.local({votes})."
            )
            warn_caller([text])
        return request

    def folder(self) -> AbstractContextManager[Path]:
        """Return a context manager for a temporary folder that the node can read."""
        return self._files.folder()

    async def status(self) -> dict[str, Any]:
        """Return the node's status as a dictionary, like ``p2pfleet status --json``."""
        return cast("dict[str, Any]", await self._link.call("status"))

    @contextmanager
    def _plain(self) -> Iterator[None]:
        try:
            yield
        except P2pfleetError as error:
            raise fresh(self._files.nameless(error)) from error


@asynccontextmanager
async def open_client(
    network: str | os.PathLike[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    *,
    volunteer_timeout_s: float | None = VOLUNTEER_TIMEOUT_S,
    **terms: Unpack[Terms],
) -> AsyncIterator[TrioClient]:
    """Open a trio client, using the node in ``data_dir`` or starting a publisher node there.

    Args:
        network: Path of a ``network.toml``. The default is the same as on the command line.
        data_dir: Data folder of the publishing identity, with the command line's default.
        volunteer_timeout_s: Seconds to wait for a job's first volunteer; ``None`` waits forever.
        **terms: Default :class:`Terms` for every job.

    Yields:
        A :class:`TrioClient`, valid inside the ``async with`` block.

    Raises:
        P2pfleetError: The terms are invalid, or the node cannot start.
    """
    usual = checked_terms(terms)
    place = DataDir(_path(data_dir), _path(network))
    with for_caller(keywords=True):
        async with open_link(place) as link:
            files = await trio.to_thread.run_sync(Files, place.folder)
            try:
                async with trio.open_nursery() as nursery:
                    yield TrioClient(link, nursery, files, volunteer_timeout_s, usual)
                    nursery.cancel_scope.cancel()
            finally:
                files.close()


async def _closed(close: Callable[[], None]) -> None:
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(close)


def _path(given: str | os.PathLike[str] | None) -> Path | None:
    return None if given is None else _expanded(given)


def _expanded(given: AnyPath) -> Path:
    return Path(given).expanduser()


def _told_apart(inputs: Iterator[Any]) -> tuple[list[AnyPath], Iterator[Arrays | Array]]:
    """All of the inputs if they are files; or else one unit after the other."""
    first = list(islice(inputs, 1))
    if not first or not isinstance(first[0], _PATHS):
        return [], chain(first, inputs)
    paths = [*first, *inputs]
    for one in paths:
        if not isinstance(one, _PATHS):
            raise usage_error(
                f"inputs mixes file paths with a value of type {type(one).__name__}.",
                "Pass only files, or only arrays.",
            )
    return paths, iter(())


def _bundles(
    inputs: Iterable[Arrays | Array], signature: ModelSignature, note: Callable[[str], None]
) -> Iterator[bytes]:
    count, encode = 0, BundleEncoder(signature, note)
    for count, arrays in enumerate(inputs, 1):
        try:
            yield encode(named(arrays, signature))
        except P2pfleetError as error:
            raise P2pfleetError(
                f"unit {count - 1}: {error.message}", error.advice, error.code
            ) from error
    if not count:
        raise usage_error(
            "there are no inputs, so there is nothing to compute.", "Pass at least one unit."
        )
