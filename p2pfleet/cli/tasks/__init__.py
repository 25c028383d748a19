"""The commands of tasks, one module for each, and ``convert``."""
