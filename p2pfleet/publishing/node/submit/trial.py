"""Test a job in the publisher's sandbox before it is published.

The trial loads the model, counts the first unit's work, tests its sensitivity to rounding and to
batching, measures it and the most demanding other units, and computes the ringers.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec
import trio

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.ids import Cid
from p2pfleet.core.model.job import Exact, RunOptions, UnitTable
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules.comparison import FLOATS
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.core.wire.tables import options_of
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import (
    Execution,
    ExecutionFault,
    SandboxReport,
)
from p2pfleet.publishing.node.submit.conditioning import Conditioning, examine
from p2pfleet.publishing.node.submit.fitting_bench import FittingBench
from p2pfleet.publishing.node.submit.items import Samples
from p2pfleet.publishing.node.submit.limits import BY_FAULT, Usage, shortfall, smaller_units
from p2pfleet.publishing.node.submit.pinning import EXACT, QUANTISED, SENSITIVE
from p2pfleet.publishing.node.submit.ringers import TIME_LIMIT_MS, Ringers, compute, how_many
from p2pfleet.publishing.node.submit.rows.dependence import batch_dependence
from p2pfleet.publishing.node.submit.rows.layout import Ran, smallest_step, with_shapes
from p2pfleet.publishing.node.submit.submission import comparison_of, limits_of
from p2pfleet.publishing.records.request import Reading, SubmitRequest
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.executor.comparison import same_answer
from p2pfleet.tables.inputs import parse_split


class Trial:
    """A job's test runs. Call the methods in order; they raise :class:`P2pfleetError`.

    Attributes:
        comparison: How the job's outputs are compared.
        work: The operations of the first item.
        first: Its execution.
        first_us: Its CPU time in a warm child.
        slowest_us: The longest CPU time of an item.
        failed: Whether an item other than the first has failed.
        warnings: Why volunteers may not agree.
        notes: What the user may want to change.
    """

    def __init__(self, bench: FittingBench, request: SubmitRequest) -> None:
        self.warnings: tuple[str, ...] = ()
        self.notes: tuple[str, ...] = ()
        self._bench = bench
        self._request = request
        self.failed = False

    @property
    def options(self) -> RunOptions:
        """How volunteers are to execute the job's items."""
        return self._bench.options

    async def begin(self, samples: Samples) -> None:
        """Test the first item, in a child that has just loaded the model; then the others."""
        bench, request, signature = self._bench, self._request, self._bench.child.signature
        sample = samples.chosen()[0]
        try:
            self.work = await bench.count(sample.inputs)
            self._found = await bench.attempt(lambda child: examine(child, sample.inputs))
        except ExecutionFault as fault:
            raise cannot_run(sample.name, *explained(fault, bench)) from fault
        self.first = self._found.first
        bench.record(self.first)
        if bench.exceeded:
            raise cannot_run(sample.name, *self._shortfall())
        self.comparison, misplaced = await trio.to_thread.run_sync(
            comparison_of, request.checking, self.first.outputs, signature
        )
        floats = any(spec.dtype in FLOATS for spec in signature.outputs)
        self._floats_exact = floats and isinstance(self.comparison, Exact)
        first = (sample.name, self._found, self._floats_exact)
        self.notes = _rounding_notes(*first, request)
        self.warnings = (*misplaced, *_instability(*first, request.checking.strict))
        self.first_us = min(self.first.cpu_us, self._found.warm_us or self.first.cpu_us)
        self.slowest_us = self.first_us
        self._ran = [(sample, self.first)]
        await self.measure(samples)

    async def measure(self, samples: Samples) -> None:
        """Measure new samples until one fails. That is a warning: other units still get results."""
        bench, done = self._bench, {sample.number for sample, _ in self._ran}
        for unit in samples.chosen():
            if self.failed or unit.number in done:
                continue
            try:
                execution = await bench.measure(unit.inputs)
                self._ran.append((unit, execution))
                self.slowest_us = max(self.slowest_us, execution.cpu_us)
                if not bench.exceeded:
                    continue
                problem, remedy = self._shortfall()
            except ExecutionFault as fault:
                problem, remedy = explained(fault, bench)
                if fault.kind == "killed":
                    message = f"The trial run did not finish: {problem}."
                    raise P2pfleetError(message, remedy) from fault
                if (limit := BY_FAULT.get(fault.kind)) is not None:
                    # Smaller units may need nearly as much.
                    bench.usage |= Usage(**{limit.field: limit.of(bench.limits)})
            text = f"unit {unit.number} ({unit.name}) fails in the trial run: {problem}"
            self.warnings += (warning(text, remedy, self._request.checking.strict),)
            self.failed = True

    def output_bytes_for(self, input_bytes: float) -> int:
        """Estimate the output of an item of this size, from the smallest and largest that ran."""
        sizes = [(len(one.inputs), len(done.outputs)) for one, done in self._ran]
        (small, low), (large, high) = min(sizes), max(sizes)
        share = min(1.0, max(0.0, (input_bytes - small) / (large - small))) if large > small else 1
        return round(low + share * (high - low))

    def _shortfall(self) -> tuple[str, str]:
        return shortfall(self._bench.exceeded, self._request, self._bench.usage)

    async def check_rows(self, quantised: bool) -> None:
        """Test whether a row's result depends on the other rows of its item."""
        # Where rounding alone changes the outputs, a difference says nothing about rows.
        verdict = self._found.verdict
        if not (verdict in ("steady", "untested") or (quantised and verdict == "ill-conditioned")):
            return
        bench, axis, signature = (
            self._bench,
            split_axis(self._request.reading),
            self._bench.child.signature,
        )
        for unit, done in self._ran:
            found = await batch_dependence(bench.run, signature, axis, unit.inputs, done.outputs)
            if found:
                text = (
                    "a row's result depends on the other rows of its unit: when a row is run "
                    f"alone, {found} (tested in unit {unit.number})"
                )
                remedy = (
                    "Results will vary with the order of the inputs and the size of the units. "
                    "Dynamic quantisation and batch statistics cause this: use the float32 model, "
                    "exported in evaluation mode."
                )
                self.warnings += (warning(text, remedy, self._request.checking.strict),)
            if found is not None:  # the first unit that can show it decides
                return

    async def row_layout(
        self, known: RowLayout, samples: Samples, read_item: Callable[[int], bytes]
    ) -> RowLayout:
        """Complete the layout that is ``known`` from the row index, and try single rows.

        ``read_item`` returns an item's input, and blocks.
        """
        bench, axis = self._bench, split_axis(self._request.reading)
        ran = [Ran(sample.number, sample.inputs, done.outputs) for sample, done in self._ran]
        layout = await trio.to_thread.run_sync(
            with_shapes, known, bench.child.signature, axis, samples.lengths, ran
        )
        if not layout.lengths or (most := max(layout.counts, default=0)) < 2:
            return layout

        async def run(inputs: bytes) -> Execution:
            return await bench.attempt(lambda child: child.execute(inputs))

        tried = max(ran, key=lambda each: layout.counts[each.item])
        if layout.counts[tried.item] <= math.gcd(*set(layout.lengths)) < most:
            item = layout.counts.index(most)
            inputs = await trio.to_thread.run_sync(read_item, item)
            with suppress(ExecutionFault):
                tried = Ran(item, inputs, (await run(inputs)).outputs)
        step = await smallest_step(layout, tried, run, self.comparison)
        return msgspec.structs.replace(layout, step=step)

    async def class_dependence(self, quantised: bool) -> str:
        """Return why processors of two numeric classes may not give the same answer, or ""."""
        if quantised:
            return QUANTISED
        if self._floats_exact:
            return EXACT
        if not self._found.unsteady:
            return ""
        # The conditioning test knows only the default tolerance, and the job's may be wider.
        found = await trio.to_thread.run_sync(
            same_answer, self._found.unsteady, self.first.outputs, self.comparison
        )
        return "" if found.same else SENSITIVE

    async def ringers(
        self,
        request: SubmitRequest,
        packs: Packs,
        table: UnitTable,
        names: Sequence[str],
        keep: Callable[[bytes], Cid],
        lock: JobCipher | None,
    ) -> Ringers:
        """Compute the job's ringers under the limits of ``request``, which are final.

        Raises :class:`P2pfleetError` if no child can be started, a pack cannot be read back, or
        there is a warning and the request is strict.
        """
        bench, found, asked = self._bench, self._found, request.checking.ringers
        if asked == 0 or (asked is None and request.checking.confidence is None):
            return Ringers()
        if found.verdict == "not deterministic":
            return Ringers()
        batch = options_of(table).batch
        item_ms = self.first_us / 1000 if batch else found.first.wall_ms
        count = how_many(len(names), asked, item_ms, batch or 1)
        if not count:
            took = found.first.wall_ms / 1000
            note = f"no ringers: a unit takes {took:.0f} s here ({option('ringers')} forces them)"
            self.notes += (note,)
            return Ringers()
        try:
            limits = limits_of(request.limits)
            await bench.fix(limits)
            limit_ms = TIME_LIMIT_MS if asked is None else None
            ringers = await compute(bench, packs, table, count, limit_ms, keep, lock, limits)
        except ExecutionFault as fault:
            raise P2pfleetError(
                f"The ringers cannot be computed: {_plain(fault.reason)}",
                _advice(fault, request, f"Try again, or disable them with {option('ringers', 0)}."),
            ) from fault
        warnings = tuple(
            f"the unit {unit} ({names[unit]}) cannot be run: {_plain(reason)}. It will probably "
            "fail on volunteers too."
            for unit, reason in ringers.faults
        )
        if warnings and request.checking.strict:
            raise P2pfleetError(
                f"The job was not published: {warnings[0]}",
                f"Correct the model or the input, or omit {option('strict')} to publish it anyway.",
            )
        self.warnings += warnings
        return ringers


def split_axis(reading: Reading) -> int:
    """Return the axis along which a request's inputs have their rows."""
    return 0 if reading.split is None else parse_split(reading.split).axis


def _advice(fault: ExecutionFault, request: SubmitRequest, otherwise: str) -> str:
    """Return the remedy for a limit that was reached, or ``otherwise``."""
    smaller = f"make {smaller_units(request)}."
    own = "(If that limit is this node's own, it is {} in its node.toml.)"
    return {
        "cpu": f"Raise {option('cpu_s')}, or {smaller} {own.format('unit_cpu_s')}",
        "memory": f"Raise {option('memory_mb')}, or {smaller} {own.format('memory_mb')}",
        "output": f"Raise {option('output_mb')}, or {smaller}",
        "wall": f"This machine is too slow or too busy for it. Try again later, or {smaller}",
        "killed": "The node's sandbox was stopped. Try again.",
    }.get(fault.kind, otherwise)


def cannot_load(path: str, fault: ExecutionFault, bench: FittingBench) -> P2pfleetError:
    """Return the error for a model that the sandbox refused, as a volunteer's would."""
    problem = _plain(fault.reason).rstrip(".")
    refused = "Volunteers would refuse it too; protocol/volunteers.md has the rules."
    advice = _advice(fault, bench.request, refused)
    if fault.kind == "memory":
        problem, _ = explained(fault, bench)
        advice = f"Use a smaller model, or raise {option('memory_mb')}, and memory_mb in node.toml."
    return P2pfleetError(f"{path} cannot be used as a model: {problem}.", advice)


def unconfined(report: SandboxReport) -> tuple[str, ...]:
    if report.capability.grade in STRANGERS_GRADES:
        return ()
    return (
        "the model runs here in a weak sandbox (grade "
        f"{report.capability.grade}): use only models that you trust. {report.reason}",
    )


def _plain(reason: str) -> str:
    """Return a fault's reason as a plain message: it comes from the publisher's own sandbox."""
    return reason.removeprefix('the child says: "').removesuffix('"')


def warning(text: str, remedy: str, strict: bool) -> str:
    """Return a warning; if ``strict``, raise it as :class:`P2pfleetError` instead."""
    if strict:
        raise usage_error(
            f"The job was not published: {text}.",
            f"{remedy} Omit {option('strict')} to publish it anyway.".lstrip(),
        )
    return f"{text}. {remedy}".rstrip()


def cannot_run(name: str, problem: str, remedy: str) -> P2pfleetError:
    """Return the error for a job whose first unit cannot be run."""
    return P2pfleetError(f"The first unit ({name}) cannot be run: {problem}.", remedy)


def explained(fault: ExecutionFault, bench: FittingBench) -> tuple[str, str]:
    """Return the problem and the remedy for a unit that ``bench`` could not run."""
    return bench.explain(fault) or reported(fault, bench.request)


def reported(fault: ExecutionFault, request: SubmitRequest) -> tuple[str, str]:
    """Return the problem as the sandbox states it, and the remedy."""
    advice = "Volunteers would fail in the same way: correct the model or the input."
    return _plain(fault.reason).rstrip("."), _advice(fault, request, advice)


def _rounding_notes(
    name: str, found: Conditioning, floats_exact: bool, request: SubmitRequest
) -> tuple[str, ...]:
    """Return the notes from running the first unit again. If ``strict``, it must be testable."""
    where, strict = f"first unit ({name}): ", request.checking.strict
    if found.verdict == "too long" and strict:
        raise P2pfleetError(
            f"The job was not published; {where}{found.sentence}.",
            f"Make {smaller_units(request)}, or omit {option('strict')}.",
        )
    if found.verdict in ("too long", "untested") and floats_exact:
        what = f"{found.sentence}; its floating-point outputs are"
    elif found.verdict == "steady" and floats_exact and found.shifted:
        outputs = ", ".join(repr(output) for output in found.shifted[:3])
        what = f"the last digits of {outputs} are sensitive to rounding but"
    else:
        return ()
    return (
        f"{where}{what} compared byte for byte, so volunteers with different processors may "
        f"disagree; use {option('tolerance')} in place of {option('exact')}",
    )


def _instability(
    name: str, found: Conditioning, floats_exact: bool, strict: bool
) -> tuple[str, ...]:
    """Return the warning if volunteers may not agree on the first unit; ``strict`` raises it."""
    if found.verdict in ("steady", "too long", "untested"):
        return ()
    if found.verdict == "not deterministic":
        warning = f"the job is not deterministic: in the first unit ({name}), "
        advice = (
            "Volunteers could never agree on it. Remove random operations and order-dependent "
            "sums from the model."
        )
    else:
        warning = f"the answer depends on the last digits: in the first unit ({name}), "
        advice = (
            "Volunteers whose processors round differently may not agree. Use coarser or smoother "
            "outputs: scores instead of an argmax, rounded values, or fewer steps of a chaotic "
            "simulation."
        )
        if floats_exact:
            advice += (
                f" Or allow floating-point outputs to differ: use {option('tolerance')} in place "
                f"of {option('exact')}."
            )
    if strict:
        raise P2pfleetError(
            f"The job was not published: {warning}{found.sentence}.",
            f"{advice} Omit {option('strict')} to publish it anyway.",
        )
    return (f"{warning}{found.sentence}. {advice}",)
