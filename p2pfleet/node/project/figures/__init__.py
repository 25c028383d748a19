"""Prepare the work's figures for display: amounts, progress, the page's totals, and names."""
