"""What only Linux has: snaps, control groups, lingering, and homes that are unlocked at login."""
