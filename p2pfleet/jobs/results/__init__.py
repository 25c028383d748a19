"""What a job gave: written as a folder that proves itself, read back, verified, told."""
