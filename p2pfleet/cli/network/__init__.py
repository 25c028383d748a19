"""Commands that create and administer a network."""
