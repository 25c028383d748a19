"""Serve a network's owner: invite and list members, and count their work for the page."""
