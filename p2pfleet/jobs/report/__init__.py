"""A job's outcome as one page that needs nothing else: to read, to print, and to verify offline."""
