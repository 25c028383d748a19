"""Implementations of the ports: network, sandbox, storage, inputs, telemetry and metering."""
