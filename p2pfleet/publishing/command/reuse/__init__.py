"""Ask the node and the user's other data folders for rows that are already computed."""
