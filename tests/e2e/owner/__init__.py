"""Seeded sequences of the owner's commands, none of which may lose a finished row."""
