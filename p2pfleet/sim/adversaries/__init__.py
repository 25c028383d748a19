"""Adversaries: one subclass of :class:`~p2pfleet.sim.machine.Behaviour` per module."""
