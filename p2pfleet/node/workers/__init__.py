"""Unattended nodes: the data folders of workers, and when a node ends by itself."""
