"""The node's methods on jobs, and the cleanup after them."""
