"""A node's projects: their folders, descriptions, owners, hosts and public figures."""
