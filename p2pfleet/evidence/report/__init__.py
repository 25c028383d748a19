"""A job's self-contained HTML report, which can be printed and verified offline."""
