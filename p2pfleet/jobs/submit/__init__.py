"""A job on its way out: asked for, read, tried, packed, signed; and asked for again."""
