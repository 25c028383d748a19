"""Per-job state that publishers and volunteers share."""
