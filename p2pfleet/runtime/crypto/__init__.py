"""Signing, verification and encryption on behalf of the core."""
