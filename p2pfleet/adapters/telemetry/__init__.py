"""Telemetry from the car, the home and this machine (``docs/volunteering/telemetry.md``).

Each source has a frozen ``msgspec.Struct`` for its ``[[telemetry]]`` section, selected by ``kind``,
and a :class:`Telemetry` built from it. Sources are read-only and never request location data. A
source without data reports nothing, and the policy then pauses the node.
"""
