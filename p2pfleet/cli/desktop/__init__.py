"""Let a volunteer do without a terminal: the offer of a service, and the launcher."""
