"""A dependency without a private name that we use gives an error with that name.

The names of libp2p and multiaddr are tested in ``tests/adapters/network/test_patches.py``.
"""

from __future__ import annotations

import sys
from types import ModuleType
from unittest.mock import MagicMock

import pytest
import trio
from paho.mqtt.client import Client

from p2pfleet import export
from p2pfleet.adapters.telemetry.broker import Broker, BrokerLink
from p2pfleet.core.errors import P2pfleetError


def test_no_broker_is_dialled_if_paho_lacks_the_method_that_bounds_packets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(Client, "_sock_recv")
    monkeypatch.setattr(Client, "connect", connect := MagicMock(side_effect=OSError))

    ended = trio.run(BrokerLink(Broker(host="127.0.0.1"), {}).session, lambda: None)

    assert "Client._sock_recv" in ended.trouble
    connect.assert_not_called()


def test_a_training_step_names_the_private_module_that_torch_lacks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(export, "need", lambda extra: None)
    monkeypatch.delitem(sys.modules, "p2pfleet.export.training", raising=False)
    for name in ("torch", "torch.func", "torch.fx"):
        monkeypatch.setitem(sys.modules, name, MagicMock())
    monkeypatch.setitem(sys.modules, "torch.fx.experimental", ModuleType("torch.fx.experimental"))

    with pytest.raises(P2pfleetError, match="cannot import name '_config'"):
        export.train_step(None, MagicMock(), (None, None))
