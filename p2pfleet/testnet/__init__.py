"""Networks of real node processes on one machine."""
