"""Integration with the user's desktop."""
