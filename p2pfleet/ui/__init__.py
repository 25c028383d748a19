"""The dashboard: a web server in its own process that reads nodes over their control sockets.

``reader`` caches a node's answers, ``fleet`` lists the nodes, and ``pages`` and ``job_page`` gather
what each page shows. ``access`` guards every route of ``app``. The browser's part is in ``static``.
"""
