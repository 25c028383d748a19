"""Generation jobs on real nodes."""

from __future__ import annotations

import contextlib
import itertools

import numpy as np

from p2pfleet.core.model.decoding import Decoding
from tests.e2e.local import finished
from tests.generation import masked
from tests.generation.networks import answers, publish
from tests.generation.tiny import VOCABULARY
from tests.support.waiting import wait_until

PROMPTS = np.random.default_rng(4).integers(0, VOCABULARY, (6, 7)).tolist()
DECODING = Decoding(16)
MASKED = Decoding(40, masked.ENDS)
CLASSES = itertools.count()


@contextlib.contextmanager
def paused(*volunteers):
    for one in volunteers:
        one.client.call("pause")
    try:
        yield
    finally:
        for one in volunteers:
            one.client.call("resume")


def penalised(net, before):
    """Return the volunteers that the publisher has held something against since ``before``."""
    now = net.records()
    return [v for v in net.volunteers if now.get(v.peer, (0, 0))[1] > before.get(v.peer, (0, 0))[1]]


def staged(net, model, first, second, decoding=DECODING, **terms):
    """Run a job that ``first`` answers alone, before ``second`` and then the rest join."""

    def has_votes(count):
        """The publisher itself seconds a volunteer on probation, which can end the job."""
        view = net.owner.client.call("job", job=job)
        return view["votes"] >= count or view["settled"] == len(PROMPTS)

    # A record is kept by class of model, so a cheat that was caught before counts again.
    terms = {"model_class": f"class-{next(CLASSES)}", "window_s": 0.2, **terms}
    with paused(*(one for one in net.volunteers if one not in (first, second))):
        with paused(second):
            job = publish(net, model, PROMPTS, decoding, **terms)
            wait_until("the first has answered all", lambda: has_votes(len(PROMPTS)))
        wait_until("the second has answered one", lambda: has_votes(len(PROMPTS) + 1))
    assert finished(net.owner.client, job)["settled"] == len(PROMPTS)
    return answers(net, job, len(PROMPTS))
