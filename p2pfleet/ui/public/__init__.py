"""A project's public page. It runs in its own process and has no route to the node's controls.

``content`` reads the project and the node's public figures, and ``render`` makes one HTML file of
them. ``app`` caches that file, ``server`` answers the requests for it, and ``limits`` bounds
their rate. ``export`` writes the page as static files, and ``child`` serves it beside ``run``.
"""
