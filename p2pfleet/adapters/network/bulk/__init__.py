"""Blob transfer over a separate TLS channel, with libp2p streams as the fallback."""
