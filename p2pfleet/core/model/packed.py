"""The base class of the values that are encoded for other nodes."""

import msgspec


class Packed(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An immutable value, encoded as an array of its tag, if any, and exactly its fields."""
