"""NAT traversal: relays, hole punching and reachability checks."""
