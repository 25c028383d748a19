"""The commands that stop or change a job, and the collection of results that precedes it."""
