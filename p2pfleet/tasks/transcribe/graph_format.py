"""The constants of ``protocol/transcription.md``. A test compares them with the graph's."""

FORMAT = 2
RATE, HOP, TICK = 16_000, 160, 320
"""The samples of a second, of a frame, and of a step of the timestamps."""
FRAMES, TICKS = 3000, 1500
LEVELS, QUIETEST = 8191, -10
HEADER = 4
"""A pass begins with its start, its end, whether its language is sure, and that language."""
# In ticks.
REST, LEAD, SKIPPED, SHORT = 10, 50, 60, 150
SEGMENT_TICKS, TOKEN_TICKS = 150, 25
# In tokens.
LOOP, LOOP_TOKENS, LONGEST_PERIOD = 4, 16, 110
