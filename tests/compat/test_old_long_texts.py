"""Released volunteers beside a model that changes its rotary factors for long texts."""

from __future__ import annotations

import pytest

from tests.e2e.local import finished
from tests.generation import networks
from tests.support.e2e.releases import net, released_volunteer  # noqa: F401
from tests.support.generation.long_texts import ANSWER, LENGTHS, TEXT, answers, phi

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.mark.parametrize("old", ["0.2.0", "0.3.0"], indirect=True)
def test_a_release_answers_short_texts_and_skips_a_job_with_long_ones(net, old):  # noqa: F811
    def run(lengths):
        prompts = [TEXT[:length] for length in lengths]
        job = networks.publish(net, phi("genai"), prompts, ANSWER, batch=1)
        assert finished(net.owner.client, job)["settled"] == len(lengths)
        wanted = [answers()[LENGTHS.index(length)] for length in lengths]
        assert networks.answers(net, job, len(lengths)) == wanted

    released = released_volunteer(net, old)
    net.volunteer()
    run([40, 280, 293])
    executed = released.status()["executed"]
    assert executed >= 3
    net.volunteer()
    run(LENGTHS)
    assert released.status()["executed"] == executed
    assert all(contradicted == 0 for _, contradicted in net.records().values())
