"""Write, read, verify and summarise a job's results folder."""
