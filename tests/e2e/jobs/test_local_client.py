"""``Client.local()`` starts volunteers only for the calls that need them."""

import numpy as np
import psutil
import pytest
from onnx import helper

from p2pfleet import Client
from tests.reuse.commands import TEXTS, assert_right
from tests.sound.tiny import info, save_graph
from tests.tasks.tiny import text_model

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:.*has no modules.json")]


def listeners():
    ours = {one.pid for one in (psutil.Process(), *psutil.Process().children(recursive=True))}
    sockets = psutil.net_connections()
    return {one.laddr for one in sockets if one.pid in ours and one.status == "LISTEN"}


def test_a_task_is_offline_and_other_calls_get_volunteers(tmp_path):
    model, before, bounds = text_model(tmp_path / "model"), listeners(), []
    ends = [info("x", [1])], [info("y", [1])]
    save_graph(tmp_path / "m.onnx", [helper.make_node("Neg", ["x"], ["y"])], *ends, 17)
    with Client.local() as client:
        assert_right(client.embed(model, TEXTS, on_bound=bounds.append), TEXTS)
        assert listeners() <= before
        assert client.submit(tmp_path / "m.onnx", x=np.ones(1, "f4")).result()["y"] == -1
        assert listeners() - before
        assert_right(client.embed(model, TEXTS, quorum=2, on_bound=bounds.append), TEXTS)
    assert bounds[0].wrong_share_max == 0 < bounds[1].wrong_share_max
