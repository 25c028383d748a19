"""The replies of the control socket, with a ``ControlMethod`` for each that a client reads.

A reply is a ``TypedDict``, because ``--json``, reports and the Python API show it as it is. One
that copies a struct holds that struct instead. In the reply of a stable method, a field that a
release lacks must be ``NotRequired``. Commands import these modules at their start: keep them
light. The replies that carry results are declared in ``publisher.results``.
"""
