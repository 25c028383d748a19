"""The control methods of a node, by subject. ``node/service.py`` has its status and its end."""
