"""Reach servers as the system says: its trusted roots, its proxy, and an HTTP client for both."""
