"""Find the settled result of a row by its key (``docs/reference/jobs.md``).

``tasks/row_keys.py`` makes the keys. In the node, ``index`` says which jobs have computed a
key, ``terms`` which jobs were checked strictly enough, and ``lookup`` which of their results are
``usable``. ``client.reuse`` looks for the remaining rows in the user's other folders, and hands
copies to the node, which stores them as a ``copy_job``. The node itself copies the
``earlier_jobs`` of the keys that its data folder had before.
"""
