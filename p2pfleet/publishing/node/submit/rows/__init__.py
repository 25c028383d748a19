"""The rows of a job: where they are in its items, and whether they depend on each other."""
