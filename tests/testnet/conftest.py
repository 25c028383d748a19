"""Fixtures for the tests that call the command line."""

from tests.cli.conftest import home, invoke

__all__ = ["home", "invoke"]
