"""Pictures as the input of a task. ``reader`` decodes them, and ``encoder`` scales them."""
