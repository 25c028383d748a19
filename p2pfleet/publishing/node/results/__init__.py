"""Track the items of a node's own jobs, and serve their results to clients."""
