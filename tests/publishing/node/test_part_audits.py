"""The parts of a long task share the audits of one table."""

from collections import Counter
from random import Random

import pytest

from p2pfleet.publishing.node.parts.task_publisher import _as_part
from p2pfleet.publishing.node.submit.submission import audit_ppm
from p2pfleet.publishing.records.part_messages import ExpectedRows, PartInfo
from p2pfleet.publishing.records.request import Series
from p2pfleet.publishing.records.task_record import Record
from tests.support.requests import flat_request

ROWS, FIRST_PART = 1_000_000, 30_000


@pytest.mark.parametrize("values", [5_000, 50_000, 10**7, 10**15])
def test_a_part_is_audited_at_the_rate_of_the_tables_distinct_rows(values):
    seen = Counter(Random(0).choices(range(values), k=FIRST_PART))
    repeats = Counter(times for times in seen.values() if times > 1)
    place = PartInfo(
        0, False, FIRST_PART, "", expected=ExpectedRows(ROWS, True), repeats=(*repeats.items(),)
    )
    part = _as_part(flat_request(), place, Record("task", ""), Series(0), 0)
    distinct = min(values, ROWS)
    audits = distinct * audit_ppm(part, len(seen)) / 10**6
    assert audits == pytest.approx(max(300, distinct**0.5), rel=0.1)
