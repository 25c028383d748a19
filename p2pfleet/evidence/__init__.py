"""Write, read and verify what proves results: results folders, evidence files and reports."""
