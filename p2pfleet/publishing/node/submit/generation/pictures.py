"""Count the pictures of a job's prompts, and measure the encoder on their largest tile."""

import zlib
from math import prod

import trio

from p2pfleet.core.wire.generation import PackedTile, prompt_bundle
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.publishing.node.submit.fitting_bench import FittingBench
from p2pfleet.publishing.node.submit.generation.findings import Findings, StoredTrial, StoredTrials
from p2pfleet.publishing.node.submit.generation.timing import Pace
from p2pfleet.sandbox.inside.generation.names import PIXELS
from p2pfleet.tables.inputs import Array


class Pictures:
    """The pictures of the prompts so far. Costs are scaled from the largest tile by tokens.

    Attributes:
        tokens: The tokens of all pictures.
        most_tokens: Those of the prompt that has the most.
        most_bytes: The most compressed pixels of a prompt.
        token_us: After :meth:`measure`, the encoder's time for one token.
    """

    def __init__(self) -> None:
        self.tokens = self.most_tokens = self.most_bytes = 0
        self.token_us = 0.0
        self._largest = PackedTile(0, 0, 0, (0, 0, 3), b"")

    def add(self, tiles: Array) -> None:
        """Consider the tensor ``tiles`` of a prompt."""
        rows = tiles.tolist()
        self.tokens += (tokens := sum(row[1] for row in rows))
        self.most_tokens = max(self.most_tokens, tokens)
        self.most_bytes = max(self.most_bytes, sum(row[-1] for row in rows))
        for _, count, grid, height, width, *_ in rows:
            if height * width * 3 > prod(self._largest.shape):
                self._largest = PackedTile(0, count, grid, (height, width, 3), b"")

    async def work(self, bench: FittingBench) -> int:
        """Count the encoder's operations for all pictures. Raises :class:`ExecutionFault`."""
        shape = self._largest.shape
        with_tile = encode_bundle((Tensor(PIXELS, "uint8", shape, bytes(prod(shape))),))
        tile = await bench.count(with_tile) - await bench.count(prompt_bundle([0]))
        return tile * self.tokens // self._largest.tokens

    async def measure(self, bench: FittingBench, trials: StoredTrials | None, key: str) -> int:
        """Run the encoder unless that is stored under ``key``, and return the peak memory.

        Raises :class:`ExecutionFault`.
        """
        tile = self._largest._replace(data=zlib.compress(bytes(prod(self._largest.shape))))
        key = f"{key} pictures"
        known = await trio.to_thread.run_sync(trials.find, key, tile.tokens) if trials else None
        if known is None:
            done = await bench.measure(prompt_bundle([0] * tile.tokens, 1, tiles=[tile]))
            found = Findings(Pace(done.cpu_us / tile.tokens, 0), tile.tokens, b"", "")
            known = StoredTrial(key, found, bench.usage, ())
            if trials and not bench.exceeded:
                await trio.to_thread.run_sync(trials.add, known)
        self.token_us = known.findings.pace.token_us
        return known.usage_for(tile.tokens).memory_bytes
