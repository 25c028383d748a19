"""What an owner is told before consent: the terms of volunteering, and whether jobs would run."""
