"""The publisher's state in a job: audits, settlement and credit."""
