"""Unit execution: fetch inputs, run them in a sandbox and store the outputs."""
