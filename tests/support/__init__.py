"""Builders, fakes and fixtures that several test files share."""
