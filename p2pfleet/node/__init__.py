"""A running node: assembly, RPC methods and the data folder."""
