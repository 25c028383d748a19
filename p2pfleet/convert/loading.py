"""Load a model in this process as volunteers would, to check it."""

import mmap
import tempfile
from collections.abc import Mapping
from pathlib import Path

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.durable_file import make_folder, os_errors_explained
from p2pfleet.models import store_model
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.inside.generation.native import load
from p2pfleet.system.files import cache_folder
from p2pfleet.tables.inputs import Array, arrays_from_bundle

UNLIMITED = 2**40


class LoadedModel:
    """The model at ``path``, with its weights in a temporary file. Raises :class:`ModelError`.

    Attributes:
        graph: The model as it would be published, without those weights.
        model: What a volunteer's sandbox has.
    """

    def __init__(self, path: Path, decoding: Decoding | None = None, decoder: bool = False) -> None:
        store, folder = store_decoder if decoding or decoder else store_model, cache_folder()
        make_folder(folder)
        with os_errors_explained(folder), tempfile.TemporaryFile(dir=folder) as file:

            def keep(blob: bytes) -> Cid:
                file.write(blob)
                return cid_of(blob)

            data, blobs, _ = store(path, keep, separate=True)
            file.flush()
            weights = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if blobs else None
        options = RunOptions(decoding=decoding, weights=blobs)
        limits = Limits(UNLIMITED, UNLIMITED, UNLIMITED)
        terms = SandboxConfig(memory_bytes=UNLIMITED).terms(limits, len(data), options)
        self.graph = memoryview(data)
        self.model = load(self.graph, terms, memoryview(weights) if weights else None)

    def run(self, inputs: Mapping[str, Array]) -> dict[str, Array]:
        """Return the outputs for ``inputs``, which are in the model's order."""
        tensors = (
            Tensor(name, one.dtype.name, one.shape, one.tobytes())  # type: ignore[arg-type]
            for name, one in inputs.items()
        )
        result = self.model.run(memoryview(encode_bundle(tuple(tensors))), UNLIMITED)
        return arrays_from_bundle(bytes(result), UNLIMITED)
