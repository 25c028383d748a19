"""Publishing a generation job."""
