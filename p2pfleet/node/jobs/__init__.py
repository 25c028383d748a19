"""The methods of a node on its jobs, and its count of how long they are overdue."""
