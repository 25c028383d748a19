"""Rows follow their items into the parts that took them over."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.publishing.records.moves import last_places, moved, with_uses_moved
from p2pfleet.publishing.records.task_record import Part
from p2pfleet.publishing.records.usage import each_once, packed, unpacked


@given(st.data())
def test_each_row_is_counted_and_found_at_its_last_place(data):
    sizes = data.draw(st.lists(st.integers(1, 6), min_size=1, max_size=3))
    parts = [
        Part(f"p{n}", size, uses=packed(each_once([10 * n + i + 1 for i in range(size)])))
        for n, size in enumerate(sizes)
    ]
    holder = {(p.job, i): (p.job, i) for p in parts for i in range(p.items)}
    rows = {(p.job, i): int(unpacked(p.uses, p.items)[i, 0]) for p in parts for i in range(p.items)}
    for number in range(data.draw(st.integers(1, 4))):
        taken = data.draw(st.lists(st.sampled_from(sorted(holder)), min_size=1, unique=True))
        job = f"m{number}"
        parts.append(Part(job, len(taken), whole=False, moved=moved(holder[one] for one in taken)))
        holder.update((one, (job, at)) for at, one in enumerate(taken))
        if data.draw(st.booleans()):  # as if the node had crashed before it counted them
            parts = list(with_uses_moved(parts))

    parts = with_uses_moved(parts)
    assert with_uses_moved(parts) == parts
    numbered = [(part.job, item) for part in parts for item in range(part.items)]
    uses = np.concatenate([unpacked(part.uses, part.items) for part in parts])[:, 0]
    places = last_places(parts)
    for first, last in holder.items():
        assert numbered[places[numbered.index(first)]] == last
        assert uses[numbered.index(last)] == rows[first]
    assert uses.sum() == sum(rows.values())


def test_a_task_without_moves_needs_no_map():
    assert last_places([Part("a", 3)]) is None
