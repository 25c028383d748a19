"""Commands for developers: ``demo``, ``testnet`` and ``sim``."""
