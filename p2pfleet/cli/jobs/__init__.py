"""Commands that submit jobs and inspect their results."""
