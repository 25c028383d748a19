"""Whole jobs of a laptop and its volunteers on home lines (``p2pfleet sim --home``)."""
