"""Write pandas' periods as text, without pandas. Arrow stores the month 2020-01 as 600."""

import re

import numpy as np
import pyarrow as pa

_NAME = "pandas.period"
_FREQUENCY = re.compile(r'"freq": *"\d*(\w+)-?(\w*)"')
_UNITS = {
    "Y": "Y", "A": "Y", "M": "M", "D": "D", "h": "h", "H": "h", "min": "m", "T": "m", "s": "s",
    "S": "s", "ms": "ms", "us": "us", "ns": "ns",
}  # fmt: skip
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


class _Period(pa.ExtensionType):  # type: ignore[misc]
    """Stands for pandas' type. It is not registered, which would keep pandas from doing so."""

    def __init__(self, serialized: bytes) -> None:
        self._serialized = serialized
        super().__init__(pa.int64(), _NAME)

    def __arrow_ext_serialize__(self) -> bytes:
        return self._serialized

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: pa.DataType, serialized: bytes) -> _Period:
        return cls(serialized)

    def __eq__(self, other: object) -> bool:
        return is_period(other) and other.__arrow_ext_serialize__() == self._serialized  # type: ignore[attr-defined]

    def __hash__(self) -> int:
        return hash(self._serialized)


def is_period(kind: object) -> bool:
    """Whether ``kind`` is the Arrow type of periods."""
    return getattr(kind, "extension_name", "") == _NAME


def with_periods(array: pa.Array, field: pa.Field) -> pa.Array:
    """Give periods their type. Unless pandas has registered it, only their ``field`` names it."""
    metadata = field.metadata or {}
    if metadata.get(b"ARROW:extension:name") != _NAME.encode() or array.type != pa.int64():
        return array
    return _Period(metadata.get(b"ARROW:extension:metadata", b"")).wrap_array(array)


def period_text(array: pa.Array) -> pa.Array:
    """Return each period as pandas prints it, or its number if the frequency is unknown."""
    found = _FREQUENCY.search(array.type.__arrow_ext_serialize__().decode(errors="replace"))
    unit, anchor = found.groups() if found else ("", "")
    numbers = array.storage.fill_null(0).to_numpy()
    if unit == "Q":
        texts = [f"{1970 + one // 4}Q{one % 4 + 1}" for one in numbers]
    elif unit == "W" and anchor in _WEEKDAYS:
        ends = (7 * numbers - 4 + _WEEKDAYS.index(anchor)).astype("datetime64[D]")
        texts = [f"{end - np.timedelta64(6, 'D')}/{end}" for end in ends]
    elif unit in _UNITS:
        minutes = ":00" if _UNITS[unit] == "h" else ""
        times = numbers.astype(f"datetime64[{_UNITS[unit]}]")
        texts = [f"{one}{minutes}".replace("T", " ") for one in times]
    else:
        return array.storage
    return pa.array(texts, pa.string(), mask=np.asarray(array.is_null()))
