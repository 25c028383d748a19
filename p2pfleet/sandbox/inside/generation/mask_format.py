"""The format and bounds of masks, which both the publisher and the child rely on."""

import struct

MASKS_KEY = "p2pfleet.masks"
"""The metadata entry of the model that holds a job's masks."""
HEAD = struct.Struct("<4I")
"""A mask's numbers of tokens, states, classes, and numbers in its list of choices."""
MASKS_BYTES_MAX = 64 * 2**20
"""All masks of a job, uncompressed."""
MASKS_MAX = 1_024
CHOICES_MAX = 256
CHOICE_TOKENS_MAX = 64
VERSION_2 = "2:"
"""The start of an entry whose masks force tokens and score choices as whole answers."""
SPELLINGS_MAX = 8
"""Of one choice."""
NEXT_SPELLING, NEXT_CHOICE = -1, -2
