"""Scenarios for real processes: parsing, fault injection and checks."""
