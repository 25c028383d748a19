"""Test networks of real node processes: scenarios, and an emulated internet."""
