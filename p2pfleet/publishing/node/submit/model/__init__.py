"""A job's model, and what an offline node keeps of it for the next job."""
