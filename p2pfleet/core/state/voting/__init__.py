"""Claims, votes and the decision on each unit."""
