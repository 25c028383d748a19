"""Interfaces between the runtime and the outside world, one module per port.

``adapters`` implements them; the simulator and the tests use fakes. Ports use the core's types:
peers are public keys, contents are CIDs, and messages are bytes that only the core interprets.
"""
