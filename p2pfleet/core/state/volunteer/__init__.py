"""The volunteer's state in a job: claims and answers."""
