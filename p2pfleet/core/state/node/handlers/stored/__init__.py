"""The handlers that bring jobs back from the store: after a restart, or from their archive."""
