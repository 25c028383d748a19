"""What a node hears of the car, the house and its own machine (``nodes/telemetry.md``).

Each module is one source: a frozen ``msgspec.Struct`` that an owner's ``[[telemetry]]`` section is
decoded into (``kind`` tells which), and a :class:`Telemetry` that is made of it.
All of them only listen, ask for nothing that tells a place, and say nothing when they hear nothing:
the policy then pauses by itself.
"""
