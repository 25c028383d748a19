"""Control groups and lingering, which decide how a background node gets along with people."""
