"""Define the decoding settings of a generation job (``protocol/generation.md``)."""

from typing import Annotated

from msgspec import Meta

from p2pfleet.core.model.capability import NumericClass
from p2pfleet.core.model.needs import DRAFTS, GENERATION, class_need
from p2pfleet.core.model.packed import Packed

TOKENS_MAX = 32_768
END_TOKENS_MAX = 16
TEMPERATURE_MAX = 10
DRAFT_TOKENS_MAX = 4_096
"""A draft has to fit a frame. A checker generates what follows this many tokens."""
DRAFT_BYTES_MAX = 20 * 1024
"""Four bytes a token, and room for padding and encryption."""
BATCH_DRAFT_BYTES = 19 * 1024
"""The draft of a batch, before padding and encryption."""
GROUP_UNITS = 64
"""The most prompts that one child decodes together. Larger groups gain under a tenth."""
GPU_GROUP_UNITS = 1_024
"""The most that a native GPU gets. It decodes as many together as its memory holds."""
PROMPT_BATCH_MAX = 64

TokenId = Annotated[int, Meta(ge=0, lt=2**31)]


def prompts_that_fit(answer_tokens: int) -> int:
    """Return how many answers of this length a batch's draft holds, at three bytes a token."""
    return max(1, min(PROMPT_BATCH_MAX, (BATCH_DRAFT_BYTES - 1) // (4 + 3 * answer_tokens)))


class Decoding(Packed, frozen=True):
    """The fields that describe the decoding loop. Those in ``_ppm`` are in millionths.

    Attributes:
        max_tokens: The longest answer. A unit may set a lower limit.
        end_tokens: Tokens that end an answer and are part of it.
        temperature_ppm: 0 is greedy decoding.
        top_p_ppm: The probability that the nucleus covers.
        seed: The seed of the sampling noise.
        gap_ppm: How far below the best score a draft's token may be, in logits. With 0 there are
            no drafts, and every volunteer generates.
        numeric_class: If not empty, only volunteers of this numeric class take part.
    """

    max_tokens: Annotated[int, Meta(ge=1, le=TOKENS_MAX)]
    end_tokens: Annotated[tuple[TokenId, ...], Meta(max_length=END_TOKENS_MAX)] = ()
    temperature_ppm: Annotated[int, Meta(ge=0, le=TEMPERATURE_MAX * 10**6)] = 0
    top_p_ppm: Annotated[int, Meta(ge=1, le=10**6)] = 10**6
    seed: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    gap_ppm: Annotated[int, Meta(ge=0, le=100_000)] = 2_000
    numeric_class: NumericClass = b""

    @property
    def needs(self) -> tuple[str, ...]:
        """The needs that a volunteer must accept to run such a job."""
        drafts = (DRAFTS,) if self.gap_ppm else ()
        pinned = (class_need(self.numeric_class),) if self.numeric_class else ()
        return (*pinned, *drafts, GENERATION)
