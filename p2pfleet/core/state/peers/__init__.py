"""State about other peers: membership, reputation and liveness."""
