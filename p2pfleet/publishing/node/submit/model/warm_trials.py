"""Run the trials of an offline node in a child that its last job left, instead of a new one.

Such a child cannot count a unit's operations, and its peak memory includes earlier jobs. Volunteers
need both figures, so a node with a network always starts a new child.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import NamedTuple

import trio

from p2pfleet.core.model.ids import Cid
from p2pfleet.publishing.node.submit.fitting_bench import FittingBench
from p2pfleet.publishing.node.submit.generation.findings import Findings
from p2pfleet.publishing.node.submit.generation.trial import GenerationTrial
from p2pfleet.publishing.node.submit.limits import CPU, Usage
from p2pfleet.publishing.node.submit.model.job_model import JobModel
from p2pfleet.publishing.node.submit.trial import Trial
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.runtime.executor.worker_pool import Loaded, WarmChild

Lend = Callable[[Callable[[Loaded], bool]], AbstractContextManager[WarmChild | None]]
"""As ``Executor.lend``."""


class EarlierTrial(NamedTuple):
    """What the last trial was asked, and what it found."""

    model: Cid
    terms: tuple[object, ...]
    full_optimization: bool
    usage: Usage
    generation: Findings | None


class WarmTrials:
    """Remembers the last trial, and continues it for a job with the same model and terms."""

    def __init__(self, lend: Lend) -> None:
        self._lend = lend
        self._last: EarlierTrial | None = None

    async def resume(
        self, bench: FittingBench, model: JobModel, request: SubmitRequest, cleanup: ExitStack
    ) -> EarlierTrial | None:
        """Give ``bench`` an idle child until ``cleanup``; return ``None`` if it must start one."""
        last = self._last
        cid = None if last is None else await trio.to_thread.run_sync(lambda: model.cid)

        def suits(loaded: Loaded) -> bool:
            # A private job's inputs must not stay in memory after it has ended.
            if last is None or last.terms != _terms(request) or request.privacy.private:
                return False
            return (
                loaded.model == last.model == cid
                and loaded.options.full_optimization == last.full_optimization
                and (loaded.options.decoding is None) == (request.decoding is None)
                and loaded.limits.cpu_ms >= bench.limits.cpu_ms
            )

        warm = cleanup.enter_context(self._lend(suits))
        if warm is None or last is None:
            return None
        bench.borrow(warm, last.usage)
        return last

    def record(self, bench: FittingBench, model: Cid, request: SubmitRequest, trial: Trial) -> None:
        """Remember a finished trial, unless a failed unit has raised its limits."""
        findings = trial.findings if isinstance(trial, GenerationTrial) else None
        full = bench.options.full_optimization
        found = EarlierTrial(model, _terms(request), full, bench.usage, findings)
        self._last = None if trial.failed else found


def with_trial_time(request: SubmitRequest, bench: FittingBench) -> SubmitRequest:
    """Raise a fitted time limit to that of the trial, so that the job's children suit the next."""
    return request.changed(cpu_s=max(request.limits.cpu_s or 0, bench.limits.cpu_ms / CPU.scale))


def _terms(request: SubmitRequest) -> tuple[object, ...]:
    limits = (
        request.limits.memory_mb,
        request.limits.cpu_s,
        request.limits.output_mb,
        request.reading.unit_seconds,
    )
    gap_ppm = None if request.decoding is None else request.decoding.gap_ppm
    return limits, request.full_optimization, request.checking.exact, gap_ppm
