"""Hold the state that the parts of a pipeline share: the job and the executor's services."""

from collections.abc import Sequence
from dataclasses import dataclass

import trio

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import PrivateTable
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.bulk import Packs
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.runtime.executor.batcher import Failed, Start, Work
from p2pfleet.runtime.executor.drafts import Drafts
from p2pfleet.runtime.executor.inputs import Inputs
from p2pfleet.runtime.executor.output_writer import OutputWriter, Submit
from p2pfleet.runtime.executor.unit_keys import UnitCiphers
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from p2pfleet.runtime.power.metering import Metering


@dataclass(frozen=True)
class PipelineContext:
    """The executor's services for other publishers' jobs, or for ``own`` ones."""

    start: Start
    submit: Submit
    packs: Packs
    children: WorkerPool
    writer: OutputWriter
    metering: Metering
    project: bytes
    own: bool = False


class OpenedJob:
    """A job whose model and unit table are here, with its units' inputs, keys and drafts."""

    def __init__(
        self,
        job: JobId,
        manifest: Manifest,
        inputs: Inputs,
        ciphers: UnitCiphers | None,
        context: PipelineContext,
    ) -> None:
        self.id, self.manifest, self.context = job, manifest, context
        self.inputs, self.options, self.ciphers = inputs, inputs.options, ciphers
        self.private = isinstance(inputs.table, PrivateTable)
        """Whether a unit's input may be here only while it runs, and stays on this machine."""
        self.confidential = ciphers is not None and not context.own
        """Whether the texts of internal errors, which may quote an input, stay out of the log."""
        checked = self.options.decoding is not None and self.options.decoding.gap_ppm > 0
        terms = manifest.comparison, context.own, manifest.salt
        self.drafts = Drafts(self.options, *terms) if checked else None

    def start(self, work: Work, failed: Failed = lambda why: ()) -> None:
        """Run ``work`` in a task that ends with the job."""
        self.context.start(self.id, work, failed)

    def cipher(self, unit: int) -> UnitCipher | None:
        """Return a unit's cipher, if the job is encrypted and the key is here."""
        return None if self.ciphers is None else self.ciphers.here(unit)

    async def decrypted(self, unit: int, data: bytes) -> bytes:
        """Return a unit's input, decrypted if its key is here. Raises :class:`Malformed`."""
        return (await self.all_decrypted({unit: data}))[unit]

    async def all_decrypted(self, inputs: dict[int, bytes]) -> dict[int, bytes]:
        """Like :meth:`decrypted`, for the inputs of several units."""
        ciphers = {unit: cipher for unit in inputs if (cipher := self.cipher(unit))}
        most_bytes = self.manifest.limits.memory_bytes

        def decrypt() -> dict[int, bytes]:
            return {n: one.decrypt("input", inputs[n], most_bytes) for n, one in ciphers.items()}

        return inputs | await trio.to_thread.run_sync(decrypt) if ciphers else inputs

    def with_draft(self, unit: int, data: bytes) -> bytes:
        """Return a unit's input with its draft, if the job has drafts."""
        return data if self.drafts is None else self.drafts.attach(unit, data, self.cipher(unit))

    async def input_of(self, unit: int, sources: Sequence[PeerId]) -> bytes:
        """Fetch and decrypt an input outside the queue. Raises as :meth:`Inputs.fetch`."""
        found = await self.inputs.fetch_cheap([unit], sources)
        return await self.decrypted(unit, found.get(unit) or await self.inputs.fetch(unit, sources))
