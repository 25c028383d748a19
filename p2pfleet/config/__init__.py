"""Load ``node.toml`` and ``network.toml`` into validated, immutable values.

The whole file is validated before it is rejected, so all errors are reported together, each with
its line and key.
"""
