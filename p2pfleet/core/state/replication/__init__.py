"""Replication of a job's blobs (custody), and storage challenges."""
