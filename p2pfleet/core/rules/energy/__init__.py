"""The energy policy: decide whether a machine may compute (``docs/volunteering/policy.md``).

``week`` handles schedules and local time, and ``readings`` filters sensor values. ``limits``,
``battery`` and ``supply`` have one function per limit, ``policy`` combines them, and ``messages``
formats the decision with the names in ``words``. ``metering`` accounts for the energy used. State
between decisions is in ``core.state.energy``.
"""
