"""Nodes on this machine for ``--local`` and ``Client.local``, and their cache of rows."""
