"""Keep a project reachable: its addresses, its page, and its host's folder and certificate."""
