"""Read users' tables and data files, and write results joined to their rows."""
