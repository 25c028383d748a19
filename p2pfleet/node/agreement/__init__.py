"""The terms of volunteering, and the check before consent that jobs would run."""
