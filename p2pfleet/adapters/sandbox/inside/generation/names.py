"""The names in a decoder's graph that both the publisher and the child rely on."""

PAST, PRESENT = "past_key_values.", "present."
GROUPING = "p2pfleet.grouping"
"""The metadata entry of a prepared model: ``SHARED``, ``PADDED``, or anything else for none."""
SHARED, PADDED = "shared", "padded"
LOGITS_FROM = "p2pfleet.logits_from"
"""An input with the default 0: the first of the new tokens that gets logits."""
