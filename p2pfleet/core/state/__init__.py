"""The core's mutable state: one state machine per concern, with ``node`` routing events to them.

All are msgspec structs, so the whole state can be serialised. A recording starts with that
snapshot, and a replay continues from it.
"""
