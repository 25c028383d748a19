"""What people see of the work: amounts, progress, the page's totals, and names."""
