"""Publishing a scenario's job from a separate node process."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

from p2pfleet.cli.dev.testnet_publication import publish_there
from p2pfleet.cli.output import Output
from tests.cli.fake_node import DONE, JOB, OTHER, SUBMITTED, FakeNode, Refusal
from tests.support.requests import flat_request


def test_results_are_collected_once_a_restarted_publisher_answers(
    node: FakeNode, home: Path, tmp_path: Path
) -> None:
    def job(_: Any) -> dict[str, Any]:
        if len(node.of("job")) == 2:  # the first is asked right after publishing
            raise Refusal("starting.", "", 4)
        return DONE

    node.answers |= {"submit": lambda _: SUBMITTED, "job": job}
    network = Mock(nodes=[Mock(peer=OTHER, publisher=False)])
    network.folder.return_value, network.ask.return_value = home, DONE
    plan = Mock(publisher=Mock(away=False), expect=Mock(within_s=60))
    request = flat_request(model="model.onnx", inputs=("in.npz",), name="model")

    published = publish_there(
        Output(), network, 1, Mock(waits=False), request, tmp_path / "out", plan, Mock()
    )

    assert (published.job, published.late) == (DONE, False)
    assert published.records[0]["peer"] == OTHER
    assert node.of("results") == [{"job": JOB, "output": str(tmp_path / "out")}]
