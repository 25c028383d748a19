"""The side of a task that runs in the user's command or program: request, wait, and save."""
