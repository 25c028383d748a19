"""Volunteers of every release run a text task's graph, with its token codes and its trailer."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet import Client
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.compat.conftest import RELEASES
from tests.e2e import small_network as small
from tests.reuse.commands import TEXTS, assert_right
from tests.support.e2e.releases import released_volunteer
from tests.support.models.weights import large_text_model
from tests.support.waiting import wait_until
from tests.tasks.tiny import text_model, tokens_of, unit

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.mark.filterwarnings("ignore:m has no modules.json")
@pytest.mark.parametrize("old", RELEASES, indirect=True)
def test_a_released_volunteer_embeds_beside_a_current_one(old, tmp_path):
    texts = TEXTS[:16]  # equal texts would be computed once
    with small.small_network(tmp_path / "net") as net:
        released, _ = released_volunteer(net, old), net.volunteer()
        wait_until("all are connected", lambda: len(net.owner.client.call("peers")) == 2)
        with Client(data_dir=net.owner.data_dir) as client:
            found = client.embed(large_text_model(tmp_path / "m"), texts, quorum=2, own_cores=0)
        assert released.status()["executed"] >= 8
    expected = [unit(tokens_of(text).mean(0)) for text in texts]
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.filterwarnings("ignore:m has no modules.json")
@pytest.mark.parametrize("old", RELEASES, indirect=True)
def test_a_released_volunteer_earns_trust_in_a_default_task(old, tmp_path, monkeypatch):
    monkeypatch.setattr(TextEncoder, "rows_per_unit", lambda *_: 2)
    model = text_model(tmp_path / "m")
    with small.small_network(tmp_path / "net") as net:
        released = released_volunteer(net, old)
        wait_until("it is connected", lambda: net.owner.client.call("peers"))
        with Client(data_dir=net.owner.data_dir) as client:
            for texts in (TEXTS[:32], TEXTS[32:64]):
                assert_right(client.embed(model, texts, own_cores=0), texts)
        assert released.status()["executed"] >= 32
        assert net.owner.client.call("jobs")[-1]["one_signature"] > 0
