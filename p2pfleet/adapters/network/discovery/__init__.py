"""Peer discovery, the address book and connection management."""
