"""Checkers: one subclass of :class:`~p2pfleet.sim.checkers.checker.Checker` per module."""
