"""Predict whether a job is faster in several children, or in fewer children with threads.

Every call of a language model expands all of its weights, however few prompts share the call. One
child with the memory and the prompts of all slots pays that once. But its threads wait for each
other after every operator, so children are faster if each of them has a large group anyway.
"""

from typing import Final, NamedTuple

from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.model.job import Limits, UnitTable
from p2pfleet.core.wire.generation import TOKEN_BYTES
from p2pfleet.core.wire.tables import options_of
from p2pfleet.ports.sandbox import Sandbox

CALL_TOKENS: Final = 16
"""Expanding the weights costs a call as much as so many tokens: 11 to 28 were measured."""
SERIAL_SHARE, SERIAL_BYTES = 0.04, 32 * 2**20
"""Threads do not divide this share of a call, nor the time that so many weights would take."""
CACHE_SHARE: Final = 1 / 2
"""About so much of a child's own memory is left for the caches of its group."""
BRIEF_BYTES: Final = 2**35
"""A job that reads fewer weights, for all of its tokens, ends within seconds on one core."""


class Workload(NamedTuple):
    """The properties of a job that decide how its cores are divided.

    Attributes:
        most_threads: What the sandbox allows a child.
        weights_bytes: The model's separate weights.
        prompts: The rows of the job, if they are free text; else 0.
        prompt_tokens: The mean length of a prompt.
        answer_tokens: The expected length of an answer.
        row_bytes: The cache of one row at its greatest length; 0 if it is unknown.
    """

    most_threads: int = 1
    weights_bytes: int = 0
    prompts: int = 0
    prompt_tokens: int = 0
    answer_tokens: int = 0
    row_bytes: int = 0

    def rate(self, children: int, threads: int, own_bytes: int) -> float:
        """Return the speed of such children, in cores that spend no time on expanding weights."""
        serial = min(1.0, SERIAL_SHARE + SERIAL_BYTES / max(1, self.weights_bytes))
        cores = threads / (1 + serial * (threads - 1))
        if not self.prompts:
            return children * cores
        children = min(children, self.prompts)
        fitting = own_bytes * CACHE_SHARE / max(1, self.row_bytes)
        rows = max(1, min(GROUP_UNITS, self.prompts / children, fitting))
        tokens = self.prompt_tokens + self.answer_tokens
        return children * cores * tokens / (tokens + self.answer_tokens * CALL_TOKENS / rows)


ONE_THREAD: Final = Workload()


async def workload_of(sandbox: Sandbox, model: bytes, limits: Limits, table: UnitTable) -> Workload:
    """Describe the job with this model and this table."""
    options = options_of(table)
    found = Workload(sandbox.most_threads(model, options), options.weights_bytes)
    if found.most_threads == 1 or options.decoding is None:
        return found
    prompts, limit = options.items or len(table.units), options.decoding.max_tokens
    if prompts * limit * options.weights_bytes < BRIEF_BYTES:
        return found
    if (cache := await sandbox.free_text_cache(model, limits, options)) is None:
        return found  # labels are read in long calls, so a larger group would not help
    length = sum(unit.length for unit in table.units) // (TOKEN_BYTES * prompts)
    row_bytes = cache.state_bytes + (length + limit) * cache.token_bytes
    return found._replace(
        prompts=prompts, prompt_tokens=length, answer_tokens=-(-limit // 2), row_bytes=row_bytes
    )
