"""Commands that set up, run and control a node."""
