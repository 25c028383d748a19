"""Set a machine's native GPUs up: PyTorch, the owner's consent, and the test of ``doctor``."""
