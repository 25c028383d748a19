"""Adversaries: one file each, behind :class:`~p2pfleet.sim.machine.Behaviour`."""
