"""Validate, test, pack, sign and publish a job, and retry its failed units."""
