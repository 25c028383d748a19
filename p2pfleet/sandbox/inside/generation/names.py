"""The names in a decoder's graph that both the publisher and the child rely on."""

PAST, PRESENT = "past_key_values.", "present."
ADDED = "p2pfleet.added."
"""Begins the outputs that have only the new positions of a cache, in place of ``PRESENT``."""
STATES = ("past.", "past_conv.", "past_recurrent.", "past_ssm.")
"""How the names of states of fixed size begin: in the builder, and then in transformers.js."""
GROUPING = "p2pfleet.grouping"
"""The metadata entry of a prepared model: ``SHARED``, ``PADDED``, or anything else for none."""
SHARED, PADDED = "shared", "padded"
LOGITS_FROM = "p2pfleet.logits_from"
"""An input with the default 0: the first of the new tokens that gets logits."""
FEW_LOGITS = "p2pfleet.few_logits"
"""The metadata entry of a prepared model whose reference loop skips unused logits."""
SHORT_TOKENS = "p2pfleet.short_tokens"
"""The metadata entry of a model with two sets of rotary factors: the longest *short* text."""
LONG = "p2pfleet.long"
"""Its input, with the default false: whether the tokens belong to a longer text."""
TREE_TOKENS = "p2pfleet.tree_tokens"
"""The metadata entry of a model with tree attention: the most tokens that its cache may hold."""
POSITIONS, BIAS, LOGITS_AT = "p2pfleet.positions", "p2pfleet.bias", "p2pfleet.logits_at"
"""Its inputs: the new tokens' positions and attention bias, and those of them that get logits."""
PATH_INPUTS = PATHS, LENGTHS, PLACES, STARTS, KEPT = (
    "p2pfleet.paths", "p2pfleet.lengths", "p2pfleet.places", "p2pfleet.starts", "p2pfleet.kept",
)  # fmt: skip
"""Its further inputs if it has states (``protocol/generation.md``, *States in a tree*)."""
PIXELS, SEEN = "p2pfleet.pixels", "p2pfleet.seen"
"""In a model that sees, the encoder's input, which has a default, and its output."""
ROWS, IS_PICTURE = "p2pfleet.rows", "p2pfleet.is_picture"
"""Its inputs, with defaults, that put the encoder's rows in place of some tokens' embeddings."""
SOURCE = "p2pfleet.source"
"""In an encoder-decoder model, the encoder's input. With its default, the decoder runs instead."""
OPTIONAL = (LOGITS_FROM, LONG, PIXELS, ROWS, IS_PICTURE, SOURCE)
"""All inputs that have a default."""


def present_of(past: str) -> str:
    """Return the output that has the new value of a cache or a state."""
    return past.replace(PAST, "past.", 1).replace("past", "present", 1)
