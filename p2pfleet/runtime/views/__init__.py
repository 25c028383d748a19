"""Build the replies that describe the core's state. They hold no secrets."""
