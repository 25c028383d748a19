"""The trial of a generation job: test that the model passes its own check, and measure it.

It makes one pass over the longest text that the job can reach, generates a few tokens alone and in
a group, and checks them. It never generates a whole answer, which may take minutes.

A local job makes a *short* trial if it can: it reads only a few tokens, and computes the memory
for the longest text. No stranger depends on that limit, and a row that exceeds it gets more.
"""

from typing import Final

import numpy as np
import trio
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed, P2pfleetError, option, usage_error
from p2pfleet.core.model.comparison import OutputTolerance, Tolerance
from p2pfleet.core.model.decoding import DRAFT_TOKENS_MAX, Decoding
from p2pfleet.core.model.ids import Cid, sha256
from p2pfleet.core.model.job import Exact, RunOptions
from p2pfleet.core.model.memory import CacheSize
from p2pfleet.core.model.needs import IN_PLACE, MASKS, PICTURES, SOURCES, UNIT_DECODING
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules.terms import LEASE_BATCHES, Load
from p2pfleet.core.wire.generation import (
    TOKEN_BYTES,
    SourceText,
    draft_of,
    prompt_bundle,
    with_draft,
)
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle
from p2pfleet.installation.build import build_id
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.publishing.node.submit.batch_size import Audience, prompts_per_batch
from p2pfleet.publishing.node.submit.fitting_bench import FittingBench
from p2pfleet.publishing.node.submit.generation.findings import Findings, StoredTrial, StoredTrials
from p2pfleet.publishing.node.submit.generation.memory import needed_memory
from p2pfleet.publishing.node.submit.generation.pictures import Pictures
from p2pfleet.publishing.node.submit.generation.timing import Pace, trial_tokens, usual_rows
from p2pfleet.publishing.node.submit.items import Sample, Samples
from p2pfleet.publishing.node.submit.limits import CPU, MEMORY, Usage, shortfall
from p2pfleet.publishing.node.submit.pinning import same_class
from p2pfleet.publishing.node.submit.ringers import Ringers
from p2pfleet.publishing.node.submit.submission import audit_ppm, check_bounds, limits_of
from p2pfleet.publishing.node.submit.trial import Trial, explained
from p2pfleet.publishing.records.request import Series, SubmitRequest
from p2pfleet.sandbox.inside.generation.mask_format import CHOICES_MAX
from p2pfleet.sandbox.inside.generation.names import SOURCE
from p2pfleet.sandbox.inside.generation.sampling import SKETCH_COLUMNS
from p2pfleet.tables.inputs import arrays_from_bundle

GROUP_TOKENS: Final = 3
SHORT_TEXT, SHORT_ANSWER, SHORT_STEPS = 12, 3, 2
"""The tokens of a short trial's text, of its answer alone, and of its answers in a group."""
STEP_TOKENS: Final = 16
"""A step alone takes at most about as long as so many tokens of a prompt."""
READING_BYTES: Final = 128 * 2**20
"""About so much more memory than a short trial's calls do those take that read a long prompt."""
GAP_MARGIN: Final = 4
"""A model's own check must be this many times more exact than the gap, for other processors."""
GROUP_GAIN: Final = 8
"""The approximate speed-up per token of decoding in a group."""
WORST_TIMES: Final = 2 * LEASE_BATCHES
"""A batch of the longest texts, run one by one, must end within two leases."""
SKETCH_TOLERANCE: Final = Tolerance((OutputTolerance("sketch", 10**9, 100_000),))
"""An absolute tolerance of 1e-3 and a relative one of 1e-4."""
CHOICES_TOLERANCE: Final = Tolerance(
    (OutputTolerance("probabilities", 10**9, 0), *SKETCH_TOLERANCE.outputs)
)
PRUNED_TOLERANCE: Final = Tolerance(
    (OutputTolerance("probabilities", 10**9, 10**7), *SKETCH_TOLERANCE.outputs)
)
"""With drafts, a relative tolerance of 1e-2 lets volunteers skip more spellings of the choices."""
PUBLIC_MASKS: Final = "the schema or the choices are part of the model, and so are not encrypted"


class Prompts(Samples):
    """Keeps the prompt that can reach the longest text, while the inputs stream past.

    Attributes:
        needs: What the units require of volunteers, beyond the job's options.
        common: The tokens with which all prompts begin.
        source: That of the kept prompt, for an encoder-decoder model. It counts as part of a text.
    """

    def __init__(self, decoding: Decoding) -> None:
        super().__init__()
        self._max_tokens = decoding.max_tokens
        self.count = self.total = self.total_answers = self.longest_text = self.longest_answer = 0
        self.name = ""
        self.needs: tuple[str, ...] = ()
        self.tokens: list[int] = []
        self.source: list[int] = []
        self.total_sources = 0
        self.common, self.pictures = np.empty(0), Pictures()

    def add(self, sample: Sample) -> None:
        """Consider the next unit. Raises :class:`P2pfleetError` if it is not a valid prompt."""
        try:
            arrays = arrays_from_bundle(sample.inputs, len(sample.inputs))
            prompt, limit = arrays["prompt"].ravel(), int(arrays["max_tokens"].item())
        except Malformed, KeyError, ValueError:
            prompt, limit = np.empty(0), 0
        limit = min(limit, self._max_tokens)
        if not len(prompt) or prompt.min() < 0 or limit < 1:
            raise usage_error(
                f"The prompt {sample.name} is empty, has a negative token id, or allows no answer.",
                "Give each prompt at least one token, and a max_tokens of at least 1.",
            )
        needs = {"sampling": UNIT_DECODING, "tiles": PICTURES, "source": SOURCES}
        self.needs = tuple(
            one for name, one in needs.items() if name in arrays or one in self.needs
        )
        common = self.common[: len(prompt)] if self.count else prompt.copy()
        if "tiles" in arrays:  # the placeholders are equal, but the pictures are not
            self.pictures.add(arrays["tiles"])
            common = common[: arrays["tiles"][0, 0]]
        if len(source := arrays.get("source", prompt[:0]).ravel()):
            common = common[:0]
        self.common = common[np.logical_and.accumulate(common == prompt[: len(common)])]
        self.count += 1
        self.total += (text := len(source) + len(prompt) + limit)
        self.total_sources += len(source)
        self.total_answers += limit
        self.longest_answer = max(self.longest_answer, limit)
        if text > self.longest_text:
            self.longest_text = text
            self.name, self.tokens, self.source = sample.name, prompt.tolist(), source.tolist()

    def unit(self, length: int, steps: int) -> bytes:
        """Return a unit that generates ``steps`` tokens after ``length`` of the kept prompt."""
        source = self.source[: max(1, length - len(self.tokens))]
        tokens = np.resize(self.tokens, max(1, length - len(source))).tolist()
        return prompt_bundle(tokens, steps, source=SourceText(source) if source else None)

    async def work(self, bench: FittingBench) -> int:
        """Count the operations for a mean prompt. Raises :class:`ExecutionFault`."""
        source = self.total_sources // self.count
        work = await bench.count(prompt_bundle([0] * (self.total // self.count - source)))
        if source:
            tensor = Tensor(SOURCE, "uint8", (source, 2), bytes(2 * source))
            work += await bench.count(encode_bundle((tensor,)))
        return work + (await self.pictures.work(bench) // self.count if self.pictures.tokens else 0)


def checked(request: SubmitRequest) -> SubmitRequest:
    """Return a generation request without ringers, and any other one as it is.

    Raises:
        P2pfleetError: It has a term that does not apply to generation, or one out of bounds.
    """
    if request.decoding is None:
        return request
    check_bounds(request.decoding)
    foreign = {
        "ringers": request.checking.ringers,
        "split": request.reading.split,
        "tolerance": request.checking.tolerances,
        "unit_seconds": request.reading.unit_seconds,
    }
    for term, value in foreign.items():
        if value:
            raise usage_error(f"{option(term)} does not apply to text generation.", "Leave it out.")
    return request.changed(ringers=0)


def drafts(request: SubmitRequest) -> bool:
    """Whether a request generates text, and lets volunteers check answers in one pass."""
    return (
        request.decoding is not None and request.decoding.gap_ppm > 0 and not request.checking.exact
    )


def may_be_short(request: SubmitRequest) -> bool:
    """Whether a request suits a short trial. A limit that it gives must be tested."""
    return (
        drafts(request)
        and (request.limits.memory_mb, request.limits.cpu_s, request.limits.output_mb)
        == (None,) * 3
    )


def trial_key(bench: FittingBench, model: Cid, own_class: bytes) -> str:
    """Name everything but the text that a trial's findings depend on. Blocks."""
    request, decoding = bench.request, bench.request.decoding
    assert decoding is not None
    limits = request.limits.memory_mb, request.limits.cpu_s, request.limits.output_mb
    check = request.checking.exact, decoding.gap_ppm, decoding.temperature_ppm, decoding.top_p_ppm
    machine = build_id(), own_class, bench.holds_weights_once
    return sha256(repr((model, bench.options.weights, limits, check, machine)).encode()).hex()


class GenerationTrial(Trial):
    """The trial of a job with ``decoding``. ``work`` and ``first`` describe a mean prompt.

    ``slowest_us`` is a prompt's time inside a batch, which sizes batches and their lease.

    Args:
        quantised: Whether the model rounds its activations.
        own_class: This node's numeric class.
        findings: Those of an earlier trial. Only a longer text is then measured.
        cache: The size of the model's cache, if it reads prompts into one.
        stored: The trials of earlier commands, and the model's hash.
        short: Whether a short trial is enough.

    Attributes:
        prompts: Must see every input before :meth:`measure`.
    """

    def __init__(
        self,
        bench: FittingBench,
        request: SubmitRequest,
        quantised: bool,
        own_class: bytes,
        findings: Findings | None = None,
        cache: CacheSize | None = None,
        stored: tuple[StoredTrials, Cid] | None = None,
        short: bool = False,
    ) -> None:
        super().__init__(bench, request)
        self.findings, self._cache, self._stored, self._short = findings, cache, stored, short
        assert request.decoding is not None
        self.prompts = Prompts(request.decoding)
        self.comparison = Exact() if request.checking.exact else SKETCH_TOLERANCE
        self.first_us = self.slowest_us = 0
        self._worst_us = 0
        self._decoding = request.decoding
        self._masked = MASKS in bench.signature.needs
        self._quantised = quantised
        self._own_class = own_class

    @property
    def options(self) -> RunOptions:
        """The job's decoding, as the trial decided it."""
        return RunOptions(decoding=self._decoding)

    async def begin(self, samples: Samples) -> None:
        """Do nothing: the longest prompt is not known yet."""

    async def check_rows(self, quantised: bool) -> None:
        """Do nothing: an item is one prompt."""

    async def row_layout(self, known: RowLayout, *_: object) -> RowLayout:
        """Return ``known``: an answer has no rows."""
        return known

    async def class_dependence(self, quantised: bool) -> str:
        """Return nothing: :meth:`measure` pins the job through its decoding."""
        return ""

    async def ringers(self, *_: object) -> Ringers:
        """Return none: a ringer costs a whole answer, and an audit one pass."""
        return Ringers()

    async def measure(self, samples: Samples) -> None:
        """Measure the job, and decide whether its answers are checked or generated again."""
        bench, prompts = self._bench, self.prompts
        self.work = shared_work = 0  # unknown: only volunteers earn credit by it
        try:
            if not self._short:
                self.work = await prompts.work(bench)
                shared = len(prompts.common) if prompts.count > 1 else 0
                shared_work = shared and await bench.count(prompt_bundle([0] * shared))
            encoder_bytes = await self._try_pictures()
            self.findings = found = await self._short_trial() or await self._recall_or_run()
            bench.usage |= Usage(encoder_bytes, 0, 0)
        except ExecutionFault as fault:
            problem, remedy = explained(fault, bench)
            if fault.kind == "model":
                remedy = "If that is more than the model's context, lower the token limit."
            raise self._error(problem, remedy) from fault
        if self._masked and not self._request.checking.exact:
            self.comparison = CHOICES_TOLERANCE if found.uncheckable else PRUNED_TOLERANCE
        if self._masked and self._request.privacy.private:
            self.warnings += (PUBLIC_MASKS,)
        self._fit_limits(found.pace)
        if why := found.uncheckable:
            pinned = self._own_class if audit_ppm(self._request) else b""
            self._decoding = replace(self._decoding, gap_ppm=0, numeric_class=pinned)
            self.notes += (_regenerating(why, bool(pinned)),)
        elif prompts.longest_answer > DRAFT_TOKENS_MAX:
            self.notes += (f"tokens after the first {DRAFT_TOKENS_MAX:,} are generated twice",)
        if self._decoding.gap_ppm:  # a child then reads the common beginning only once
            self.work -= shared_work - shared_work // prompts.count
        self._estimate(found.pace)
        self.first = Execution(found.output, self.first_us, self.first_us // 1000)

    async def _try_pictures(self) -> int:
        """Measure the encoder, and return the memory that it needs beside the longest text."""
        bench, pictures, trials, key = self._bench, self.prompts.pictures, None, ""
        if not pictures.tokens:
            return 0
        if self._stored is not None:
            trials, model = self._stored
            key = await trio.to_thread.run_sync(trial_key, bench, model, self._own_class)
        cache = self.prompts.longest_text * self._cache.token_bytes if self._cache else 0
        # The child has the pixels in the unit, as a tensor and in its tiles.
        return await pictures.measure(bench, trials, key) + cache + 3 * pictures.most_bytes

    async def _short_trial(self) -> Findings | None:
        """Recall or make a short trial. Return ``None`` if the longest text must be measured."""
        if not self._short or self._quantised or self._stored is None or self._cache is None:
            return None
        (trials, model), bench, prompts = self._stored, self._bench, self.prompts
        key = await trio.to_thread.run_sync(trial_key, bench, model, self._own_class)
        if (known := await trio.to_thread.run_sync(trials.find_short, key)) is None:
            found, _ = await self._check(SHORT_TEXT, SHORT_ANSWER, SHORT_STEPS)
            if found.uncheckable:
                return None
            whole_us, step_us = found.pace.token_us * SHORT_TEXT, found.pace.step_us
            # In so short a text, most of the time goes to the steps.
            token_us = max(step_us / STEP_TOKENS, (whole_us - SHORT_STEPS * step_us) / SHORT_TEXT)
            found = found._replace(pace=found.pace._replace(token_us=token_us))
            known = StoredTrial(key, _blank(found), bench.usage, (), bench.signature)
            await trio.to_thread.run_sync(trials.add, known)
        text = prompts.longest_text
        alone = known.usage.memory_bytes + READING_BYTES + text * self._cache.token_bytes
        memory, needs = needed_memory(self._cache, text, alone, alone)
        if memory > bench.most_memory:
            return None
        bench.usage |= replace(known.usage, memory_bytes=memory)
        prompts.needs += needs
        return known.findings

    async def _recall_or_run(self) -> Findings:
        """Take the findings of a stored trial, or else measure and store them."""
        if self._stored is None or self.findings is not None:
            return await self._run(self.findings)
        (trials, model), bench, prompts = self._stored, self._bench, self.prompts
        key = await trio.to_thread.run_sync(trial_key, bench, model, self._own_class)
        text = prompts.longest_text
        known = await trio.to_thread.run_sync(trials.find, key, text)
        if known is not None and (usage := known.usage_for(text)).memory_bytes <= bench.most_memory:
            bench.usage |= usage
            prompts.needs += known.needs
            return known.findings
        own_needs, found = len(prompts.needs), await self._run(None)
        # A failed check may be the fault of one prompt, and would double the cost of later jobs.
        if not (found.uncheckable or bench.exceeded):
            trial = StoredTrial(key, _blank(found), bench.usage, prompts.needs[own_needs:])
            await trio.to_thread.run_sync(trials.add, trial)
        return found

    async def _run(self, earlier: Findings | None) -> Findings:
        """Run what ``earlier`` does not cover. Raises :class:`ExecutionFault`."""
        bench, prompts, text = self._bench, self.prompts, self.prompts.longest_text
        if earlier is not None and text <= earlier.longest_text:
            return earlier
        # Never longer than the job's own texts, which may fill the model's context.
        count = min(trial_tokens(bench.options.weights_bytes), max(1, text // 2))
        steps = min(GROUP_TOKENS, count)
        if earlier is not None:
            whole = await bench.measure(prompts.unit(text - steps, steps))
            pace = earlier.pace._replace(token_us=whole.cpu_us / text)
            return earlier._replace(pace=pace, longest_text=text)
        found, read_bytes = await self._check(text, count, steps)
        if self._cache is not None:
            memory, needs = needed_memory(self._cache, text, read_bytes, bench.usage.memory_bytes)
            bench.usage = replace(bench.usage, memory_bytes=memory)
            is_short = MEMORY.given(self._request) and memory > bench.most_memory
            prompts.needs += (IN_PLACE,) if is_short else needs
        return found

    async def _check(self, text: int, count: int, steps: int) -> tuple[Findings, int]:
        """Read a text, generate ``count`` tokens alone and ``steps`` in a group, and compare them.

        Returns:
            The findings, and the peak memory after the text alone.
        """
        bench, prompts = self._bench, self.prompts
        beginning = min(count, len(prompts.source) + len(prompts.tokens))
        short, long = prompts.unit(beginning, count), prompts.unit(text - steps, steps)
        whole = await bench.measure(long)
        read_bytes = bench.usage.memory_bytes
        # Run the group while the child still has the long prompt's cache.
        group = [long, prompts.unit(beginning, steps)]
        grouped = await self._together(group) if drafts(self._request) else {}
        generated = await bench.measure(short)
        pace = Pace(whole.cpu_us / text, generated.cpu_us / count, bench.options.weights_bytes)
        why = await self._cannot_check(short, generated.outputs)
        alone = whole.outputs, generated.outputs
        apart = max((_distance(alone[at], output) for at, output in grouped.items()), default=0)
        if not why and apart > self._decoding.gap_ppm / 10**6 / GAP_MARGIN:
            why = f"the model fails its own check: in a group, its logits differ by {apart:.2g}"
        return Findings(pace, text, generated.outputs, why), read_bytes

    def batch_size(self, load: Load, audience: Audience) -> tuple[int, str]:
        """Return the number of prompts in a unit, and a note or an empty string."""
        series = self._request.series or Series(0)
        load = load.of_prompts(self.prompts.longest_answer, series.computed, series.ending_cores)
        return prompts_per_batch(self._request, load, audience)

    async def _together(self, bundles: list[bytes]) -> dict[int, bytes]:
        """Return the outputs of a group, by position, without those that volunteers run alone."""

        async def run(child: SandboxJob) -> dict[int, bytes]:
            running, outputs = dict(enumerate(bundles)), {}
            while running:
                for number, execution in (await child.advance(running)).items():
                    del running[number]
                    if execution is not None:
                        outputs[number] = execution.outputs
            return outputs

        return await self._bench.attempt(run)

    def _estimate(self, pace: Pace) -> None:
        """Set the times of a mean prompt whose answer reaches its limit."""
        prompts, grouped = self.prompts, self._decoding.gap_ppm > 0
        text, answer = prompts.total // prompts.count, prompts.total_answers // prompts.count
        rows = usual_rows(prompts.count, text, pace.weights_bytes) if grouped else 1
        read = text - answer - (len(prompts.common) if grouped and prompts.count > 1 else 0)
        encoder_us = round(prompts.pictures.tokens * prompts.pictures.token_us / prompts.count)
        self.first_us = encoder_us + pace.usual_us(read, answer, rows)
        pass_us = encoder_us + (read + answer) * pace.token_us
        steps_us = answer * pace.step_us / (GROUP_GAIN if grouped else 1)
        self.slowest_us = max(round(pass_us + steps_us), self._worst_us // WORST_TIMES)

    def _fit_limits(self, pace: Pace) -> None:
        """Record the most that a unit can use."""
        bench, prompts, limits = self._bench, self.prompts, limits_of(self._request.limits)
        self._worst_us = pace.worst_us(prompts.longest_text, prompts.longest_answer)
        self._worst_us += round(prompts.pictures.most_tokens * prompts.pictures.token_us)
        cpu_ms, usual_ms = self._worst_us // 1000, CPU.usual * CPU.scale
        if cpu_ms > usual_ms and not CPU.given(self._request):
            # Most answers end early, and no volunteer would take the job with a higher limit.
            self.warnings += (
                f"an answer of {prompts.longest_answer:,} tokens may need {CPU.text(cpu_ms)} of "
                f"{CPU.noun}. Volunteers give {CPU.text(usual_ms)} by default, so a row that "
                f"needs more fails. {option('cpu_s', CPU.fit(cpu_ms))} allows it where "
                "unit_cpu_s in node.toml does",
            )
            cpu_ms = usual_ms
        output_bytes = 128 + prompts.longest_answer * TOKEN_BYTES * (1 + SKETCH_COLUMNS)
        output_bytes += 64 + 4 * CHOICES_MAX if self._masked else 0
        bench.usage |= Usage(0, cpu_ms, output_bytes)
        late = CPU.given(self._request) and bench.usage.cpu_ms > limits.cpu_ms
        if bench.exceeded or late:
            raise self._error(*shortfall(bench.exceeded or [CPU], bench.request, bench.usage))

    def _error(self, problem: str, remedy: str) -> P2pfleetError:
        prompts = self.prompts
        return P2pfleetError(
            f"The prompt {prompts.name} ({len(prompts.source + prompts.tokens):,} tokens, "
            f"{prompts.longest_text:,} with its answer) cannot be run: {problem}.",
            remedy,
        )

    async def _cannot_check(self, inputs: bytes, output: bytes) -> str:
        """Return why one pass cannot confirm the model's own answer; empty if it can."""
        gap_ppm = self._decoding.gap_ppm
        if not drafts(self._request):
            return "answers must be equal byte for byte"
        if self._quantised:
            # It may pass here by luck, but not on another processor.
            return "the model rounds its activations to 8 bits, so it fails its own check"
        try:
            again = await self._bench.measure(with_draft(inputs, draft_of(output), gap_ppm))
        except ExecutionFault as fault:
            problem, remedy = explained(fault, self._bench)
            if fault.kind != "model":
                raise self._error(problem, remedy) from fault
            return f"the model cannot check an answer in one pass ({problem})"
        if draft_of(output) != draft_of(again.outputs):
            return "the model fails its own check: one pass over its answer gives other tokens"
        distance = _distance(output, again.outputs)
        if distance > gap_ppm / 10**6 / GAP_MARGIN:
            return f"the model fails its own check: its logits differ by {distance:.2g}"
        return ""


def _blank(found: Findings) -> Findings:
    """Return the findings with an output of the same shapes, but without the answer."""
    tensors = decode_bundle(found.output, len(found.output))
    blank = tuple(replace(one, data=bytes(len(one.data))) for one in tensors)
    return found._replace(output=encode_bundle(blank))


def _distance(first: bytes, second: bytes) -> float:
    """Return how far two answers' sketches are apart, up to their first different token."""
    one, two = (arrays_from_bundle(each, len(each)) for each in (first, second))
    length = min(len(one["tokens"]), len(two["tokens"]))
    differing = np.flatnonzero(one["tokens"][:length] != two["tokens"][:length])
    length = int(differing[0]) + 1 if len(differing) else length
    return float(np.abs(one["sketch"][:length] - two["sketch"][:length]).max())


def _regenerating(why: str, pinned: bool) -> str:
    who = same_class() if pinned else "volunteers of one numeric class can agree on an answer"
    return (
        f"{why}. Every vote therefore generates the answer again, which doubles the cost, and "
        f"only {who}. A float32 model with the default comparison has neither limit"
    )
