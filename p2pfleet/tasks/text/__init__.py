"""Texts as the input of a task. ``encoder`` reads and tokenises them, as ``config`` says."""
