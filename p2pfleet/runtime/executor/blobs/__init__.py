"""Keeping blobs for other peers: serving them, hosting jobs, and proving that they are stored."""
