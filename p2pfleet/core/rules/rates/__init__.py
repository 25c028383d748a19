"""Rules for how often and how fast: retries, rate limits and shares of the processor."""
