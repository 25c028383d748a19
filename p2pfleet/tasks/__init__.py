"""Turn the user's rows and a published model into an ordinary job, and its outputs into columns.

``task`` defines the protocol, and each task is the module that is named after its kind. Tasks share
``sources`` (reading rows), ``text``, ``pictures`` and ``sound`` (encoding them), ``graph``
(extending the model) and ``builder`` (writing the job's files).
See docs/reference/extending.md.
Importing a task loads no optional dependency. This module imports nothing, because every command
that publishes reads ``options`` at its start.
"""
