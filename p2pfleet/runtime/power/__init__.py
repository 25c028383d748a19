"""Enforcement of the energy policy, and energy metering."""
