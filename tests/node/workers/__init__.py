"""The folders, size and end of workers."""
