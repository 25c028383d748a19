"""The node's side of reuse: find the settled result of a row by its key (``docs/long-jobs.md``).

``jobs/tasks/row_keys.py`` makes the keys. ``index`` says which jobs have computed a key, ``terms``
which jobs were checked strictly enough, and ``lookup`` which of their results are usable.
"""
