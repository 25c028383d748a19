"""Snaps, control groups, lingering and homes that are unlocked at login, which only Linux has."""
