"""Find the settled result of a row by its key (``docs/long-jobs.md``).

``jobs/tasks/row_keys.py`` makes the keys. In the node, ``index`` says which jobs have computed a
key, ``terms`` which jobs were checked strictly enough, and ``lookup`` which of their results are
``usable``. The client looks for the remaining rows in the user's ``other_folders``, and hands their
``copies`` to the node, which stores them as a ``copy_job``. ``history`` says why few were found.
"""
