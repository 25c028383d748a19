"""Draw pandas frames with the indexes and types that a table must keep."""

from __future__ import annotations

import random

import pandas as pd

WORDS = ("red", "green", "blue", "cat", "dog")


def random_frame(seed: int, most_rows: int = 12) -> pd.DataFrame:
    """Return a frame that pandas reads back from Parquet unchanged.

    Its column ``text`` has distinct texts of ``WORDS``. Any but the first may be missing.
    """
    draw = random.Random(seed)
    rows = draw.randint(1, most_rows)

    def some(*values: object) -> list[object]:
        return [values[0], *draw.choices(values, k=rows - 1)]

    order = draw.sample(range(rows), rows)
    times = pd.DatetimeIndex(some("2024-03-31 00:30", "2024-10-27 01:30", None), tz="UTC")
    times = times.as_unit(draw.choice(["ms", "us", "ns"])).tz_convert("Europe/Berlin")
    periods = pd.PeriodIndex(some("2020-01-15", "1960-07-01", None), freq=draw.choice("DWMQY"))
    grades = pd.Categorical(some("high", "low", None), ["low", "unused", "high"], seed % 2 == 0)
    columns = {
        "id": pd.array(some(1234567890123456789, -1, None), "Int64"),
        "count": pd.array(some(255, None), "UInt8"),
        "weight": some(0.1, float("nan"), float("inf")),
        "share": pd.array(some(0.5, None), "Float32"),
        "seen": pd.array(some(True, False, None), "boolean"),
        " remark": pd.array(some("=1+1", "", "007", None), "string"),
        "span": pd.arrays.IntervalArray.from_breaks(range(rows + 1)),
        "took": pd.to_timedelta(some("1 day", None)),
        "index": order, "grade": grades, "month": periods, "time": times,
    }  # fmt: skip
    numbers = draw.sample(range(5**5), rows)
    texts = [" ".join(WORDS[one // 5**at % 5] for at in range(5)) for one in numbers]
    columns["text"] = [None if at and draw.random() < 0.2 else one for at, one in enumerate(texts)]
    names = [name for name in columns if name == "text" or draw.random() < 0.6]
    frame = pd.DataFrame({name: columns[name] for name in draw.sample(names, len(names))})
    indexes = [
        pd.RangeIndex(rows), pd.RangeIndex(5, 5 + rows), pd.RangeIndex(3 * rows, 0, -3),
        pd.Index(order), pd.Index(some(7, 3)), pd.Index(map(float, range(rows))),
        pd.Index([f"r{one}" for one in order]), times, periods, pd.CategoricalIndex(grades),
        pd.MultiIndex.from_arrays([some("a", "b"), order]),
    ]  # fmt: skip
    index = indexes[seed % len(indexes)]
    labels = draw.sample([None, None, None, "key", "text", "error"], index.nlevels)
    return frame.set_axis(index.set_names(labels))
