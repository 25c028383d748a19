"""The side of a job that runs in the publisher's node: try, publish, and track results."""
