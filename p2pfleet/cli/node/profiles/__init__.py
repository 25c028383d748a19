"""Choose the kind of node at set-up, and change it later."""
