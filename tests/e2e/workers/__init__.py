"""Workers that share a home folder, as real processes."""
