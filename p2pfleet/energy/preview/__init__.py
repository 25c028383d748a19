"""When a machine would have computed on a recorded day: the trial, its figures, its picture."""
