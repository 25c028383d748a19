"""Energy usage reports and the policy preview."""
