"""Screen the stored outputs of an own job, and compare items and rows with executions here."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import trio

from p2pfleet.core.effects import CheckItems, Compare
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import Event, ItemsChecked
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.model.job import units_text
from p2pfleet.core.model.needs import MASKS
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.wire.batches import Item, decode_batch, decode_inputs, encode_batch
from p2pfleet.core.wire.generation import draft_of
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor.batcher import fetch_into_memory
from p2pfleet.runtime.executor.comparison import batch_verdict
from p2pfleet.runtime.executor.outputs import TIMEOUT_S, UNAVAILABLE, Outputs
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.rows import cut_rows
from p2pfleet.runtime.executor.signature import Signature, check_answer

log = logging.getLogger(__name__)


MALFORMED = "malformed"
ON_EVERY_MACHINE = ("model:", "input:", "output:")
"""Failures that do not depend on the machine. After any other, a volunteer may have a result."""


def unable(effect: CheckItems) -> ItemsChecked:
    """Return the answer to a check that could not be carried out."""
    return ItemsChecked(effect.job, effect.unit, effect.digest, "unable")


async def check_items(effect: CheckItems, checker: ItemChecker | None) -> list[Event]:
    """Return the answer to ``effect``. No model is loaded unless an item has to be executed."""
    if checker is None:
        return [unable(effect)]
    check = _Check(effect, checker)
    return [
        ItemsChecked(effect.job, effect.unit, effect.digest, await check.verdict(), check.failed)
    ]


class ItemChecker:
    """The state shared by all checks of one own job."""

    def __init__(self, pipeline: JobPipeline, packs: Packs, outputs: Outputs) -> None:
        self.job, self.calls = pipeline.job, pipeline.calls
        self.packs = packs
        self.outputs = outputs
        self.executing = trio.CapacityLimiter(self.calls.slots + 1)
        """Only these checks hold an output and its input in memory while they wait for a child."""
        self._signature: Signature | None = None

    def suspects(self, claimed: Mapping[int, Item], layout: RowLayout) -> list[int]:
        """Return the positions of the suspect items; see :meth:`Signature.suspects`. Blocks."""
        places = [n for n, item in claimed.items() if isinstance(item, bytes)]
        bundles = [item for item in claimed.values() if isinstance(item, bytes)]
        decoding = self.job.options.decoding
        if decoding is not None:  # a model can have more tokens than its tokenizer
            highest = (
                check_answer(one, decoding, MASKS in self.job.inputs.needs) for one in bundles
            )
            return [
                n for n, top in zip(places, highest, strict=True) if top >= layout.vocabulary > 0
            ]
        if self._signature is None:
            declared = self.outputs.declared(self.job.manifest.model)
            self._signature = self._signature or Signature(declared, layout)
        lengths = [layout.lengths[n] for n in places] if layout.lengths else ()
        return [places[n] for n in self._signature.suspects(bundles, lengths)]

    def misshapen(self, claimed: Mapping[int, Item], layout: RowLayout) -> bool:
        """Whether an item of a task lacks the shape of its rows. Blocks."""
        signature = self._signature
        if signature is None or not (layout.task and layout.lengths):
            return False
        return any(
            isinstance(item, bytes) and signature.lacks_rows(item, layout.lengths[n])
            for n, item in claimed.items()
        )

    def compare(self, claimed: Mapping[int, Item], own: Sequence[Item], layout: RowLayout) -> str:
        """Return the verdict on items that were executed here, and learn from them. Blocks."""
        for n, bundle in zip(claimed, own, strict=True):
            if self._signature is not None and isinstance(bundle, bytes):
                self._signature.learn(bundle, layout.lengths[n] if layout.lengths else None)
        pairs = [
            (theirs, mine)
            for theirs, mine in zip(claimed.values(), own, strict=True)
            if isinstance(mine, bytes)
            or isinstance(theirs, str)
            or mine.startswith(ON_EVERY_MACHINE)
        ]
        found = self.verdict(pairs) if pairs else "same"
        if found == "discrete" and self.job.drafts is not None:  # the check allowed for ties
            found = "different"
        if found in ("different", "discrete") and self.misshapen(claimed, layout):
            return MALFORMED
        return "unable" if found == "same" and len(pairs) < len(own) else found

    def verdict(self, pairs: Sequence[tuple[Item, Item]]) -> str:
        """Return the worst verdict on pairs of a claimed and an own item. Blocks."""
        manifest = self.job.manifest
        theirs, mine = (encode_batch(side) for side in zip(*pairs, strict=True))
        return self.outputs.verdict(theirs, mine, manifest.comparison, manifest.model, True)


class _Concluded(Exception):
    """Ends a check early, with a verdict."""

    def __init__(self, verdict: str) -> None:
        self.verdict = verdict


class _Check:
    def __init__(self, effect: CheckItems, checker: ItemChecker) -> None:
        self.failed: tuple[int, ...] | None = None
        self._effect = effect
        self._checker = checker
        self._job = checker.job
        self._count = len(self._job.options.items_of(effect.unit))
        self._cipher = self._job.cipher(effect.unit)
        self._found = "same"
        self._misshapen = False

    async def verdict(self) -> str:
        found = await self._check()
        # Without an execution a task's wrong shape proves nothing, but it must not settle either.
        return "incomplete" if self._misshapen and found in ("unable", UNAVAILABLE) else found

    async def _check(self) -> str:
        effect, checker = self._effect, self._checker
        try:
            doubted = await trio.to_thread.run_sync(self._parse, limiter=checker.outputs.readers)
            if effect.failures and self._job.manifest.trust.audit_ppm:
                await self._keep_input()
            if doubted or effect.items:
                async with checker.executing:
                    await self._execute(doubted)
        except _Concluded as concluded:
            return concluded.verdict
        except (ExecutionFault, P2pfleetError, Malformed, KeyError) as error:
            self._note(error)
            return "unable"
        return self._found

    def _note(self, error: Exception) -> None:
        named = units_text(self._job.options.items_of(self._effect.unit))
        log.info("checking %s of job %s: %s", named, self._effect.job.hex()[:8], error)

    def _claimed(self) -> list[Item]:
        try:
            output = self._checker.packs.read(cid_from_sha256(self._effect.digest))
        except KeyError, P2pfleetError:
            raise _Concluded("lost") from None
        if self._cipher is not None:
            output = self._cipher.decrypt("output", output)
        return decode_batch(output, self._count) if self._job.options.batch else [output]

    def _parse(self) -> list[int]:
        """Return the items that a screening executes: the failed and the suspect ones."""
        layout = self._effect.layout
        try:
            claimed = self._claimed()
            self.failed = tuple([n for n, item in enumerate(claimed) if isinstance(item, str)])
            suspects = self._checker.suspects(dict(enumerate(claimed)), layout)
        except Malformed as error:
            self._note(error)
            raise _Concluded(MALFORMED) from None
        self._misshapen = self._checker.misshapen({n: claimed[n] for n in suspects}, layout)
        return sorted([*self.failed, *suspects]) if self._effect.failures else []

    async def _keep_input(self) -> None:
        """Fetch the input before any draw, so that no request reveals which unit is audited."""
        try:
            await self._job.inputs.keep(self._effect.unit, self._effect.sources)
        except (BlobNotFound, P2pfleetError) as error:
            self._note(error)
            raise _Concluded(UNAVAILABLE) from None

    async def _inputs(self) -> list[bytes]:
        try:
            data = await self._job.input_of(self._effect.unit, self._effect.sources)
        except (BlobNotFound, P2pfleetError, KeyError) as error:
            self._note(error)
            raise _Concluded(UNAVAILABLE) from None
        return decode_inputs(data, self._count) if self._job.options.batch else [data]

    async def _execute(self, doubted: list[int]) -> None:
        checker, layout = self._checker, self._effect.layout
        # Checks wait for a child, so each keeps only the items that it may execute.
        wanted = range(self._count) if layout.counts else {*doubted, *self._effect.items}
        claimed = await trio.to_thread.run_sync(lambda: _chosen(self._claimed(), wanted))
        bundles = _chosen(await self._inputs(), wanted)

        async def compare(group: Sequence[int]) -> None:
            inputs = [bundles[n] for n in group]
            if (drafts := self._job.drafts) is not None:  # a tie may go either way
                inputs = [drafts.prompt(bundles[n], draft_of(claimed[n])) for n in group]
            own = await checker.calls.run_items(self._effect.unit, inputs)
            theirs = {n: claimed[n] for n in group}
            found = await trio.to_thread.run_sync(checker.compare, theirs, own, layout)
            if found == "unable":  # it must not hide a later item that differs
                self._found = found
            elif found != "same":
                raise _Concluded(found)

        def still_doubted(numbers: list[int]) -> list[int]:
            suspects = set(checker.suspects({n: claimed[n] for n in numbers}, layout))
            return [n for n in numbers if n in suspects or isinstance(claimed[n], str)]

        size = 1  # groups double, so that a false failure costs about one execution
        while doubted:
            await compare(doubted[:size])
            doubted, size = doubted[size:], 2 * size
            if doubted:
                try:
                    doubted = await trio.to_thread.run_sync(still_doubted, doubted)
                except Malformed:  # by a dtype that only the execution has shown
                    raise _Concluded(MALFORMED) from None
        whole: Sequence[int] = self._effect.items
        if whole and layout.counts:
            whole = await self._check_rows(claimed, bundles)
        if whole:
            await compare(whole)

    async def _check_rows(
        self, claimed: Mapping[int, Item], bundles: Mapping[int, bytes]
    ) -> list[int]:
        """Execute the drawn rows alone, where that is possible; return the items that remain.

        A row may differ only because it ran alone. So its item remains, and decides.
        """
        parts, whole = await trio.to_thread.run_sync(self._cut, claimed, bundles)
        if parts:
            inputs = [part for part, _ in parts.values()]
            own = await self._checker.calls.run_items(self._effect.unit, inputs)
            for (n, (_, theirs)), mine in zip(parts.items(), own, strict=True):
                if await trio.to_thread.run_sync(self._checker.verdict, [(theirs, mine)]) != "same":
                    whole.append(n)
        return whole

    def _cut(
        self, claimed: Mapping[int, Item], bundles: Mapping[int, bytes]
    ) -> tuple[dict[int, tuple[bytes, bytes]], list[int]]:
        """Return the input and output of each item's drawn rows, and the items that stay whole."""
        layout, drawn = self._effect.layout, set(self._effect.items)
        parts, whole = {}, []
        for n, span in enumerate(layout.spans()):
            rows, output = [row - span.start for row in span if row in drawn], claimed[n]
            if layout.step and 0 < len(rows) < len(span) and isinstance(output, bytes):
                with suppress(Malformed):
                    parts[n] = cut_rows(layout, layout.lengths[n], rows, bundles[n], output)
            if rows and n not in parts:
                whole.append(n)
        return parts, whole


def _chosen[T](items: Sequence[T], numbers: Iterable[int]) -> dict[int, T]:
    return {n: items[n] for n in numbers}


async def judge_tie(effect: Compare, pipeline: JobPipeline, packs: Packs, bulk: Bulk) -> str:
    """Return the final verdict on a candidate that compared as different.

    After a tie between tokens, two generated answers are both right. So if the other side is the
    publisher's own output, the model checks each answer with other tokens as a draft, and the
    candidate is compared with that result. In any other case it stays different.
    """
    job, drafts, ref = pipeline.job, pipeline.job.drafts, effect.candidate
    if drafts is None or effect.own not in drafts.executed:
        return "different"
    cipher, count = job.cipher(effect.unit), len(job.options.items_of(effect.unit))

    def items_of(output: bytes) -> list[Item]:
        output = output if cipher is None else cipher.decrypt("output", output)
        return decode_batch(output, count) if job.options.batch else [output]

    try:
        own = await trio.to_thread.run_sync(packs.read, cid_from_sha256(effect.own))
        with trio.fail_after(TIMEOUT_S):
            if await trio.to_thread.run_sync(packs.has, ref.cid):
                candidate = await trio.to_thread.run_sync(packs.read, ref.cid)
            else:
                candidate = await fetch_into_memory(bulk, ref, effect.sources)
    except BlobNotFound, P2pfleetError, KeyError, trio.TooSlowError:
        return UNAVAILABLE
    try:
        theirs, mine = items_of(candidate), items_of(own)
        tokens = {n: draft_of(theirs[n]) for n in range(count) if isinstance(mine[n], bytes)}
        ties = [n for n in tokens if tokens[n] not in (b"", draft_of(mine[n]))]
        data = await job.input_of(effect.unit, effect.sources) if ties else b""
        bundles = decode_inputs(data, count) if ties and job.options.batch else [data]
        for n in ties:  # one at a time, so that a false batch costs about one pass
            async with pipeline.calls.child_for_check() as child:
                checked = await child.execute(drafts.prompt(bundles[n], tokens[n]))
            mine[n] = checked.outputs
            if draft_of(checked.outputs) != tokens[n]:
                return "different"
    except (ExecutionFault, Malformed, BlobNotFound, P2pfleetError, KeyError) as error:
        log.info("output %s got no pass of its own: %s", ref.sha256.hex()[:16], error)
        # A failure of this machine must not turn a tie into a volunteer's fault.
        return "different" if isinstance(error, Malformed) else "near"
    return batch_verdict(encode_batch(theirs), encode_batch(mine), job.manifest.comparison)
