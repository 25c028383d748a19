"""Implementations of the ports: network, storage, browser, control, telemetry and metering."""
