"""The requests, records and file names of a job that the client and the node share."""
