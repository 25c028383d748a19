from __future__ import annotations

import pytest

from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import RunOptions
from p2pfleet.models import reading, store_model, weights


class Store(dict):
    """Blobs by CID."""

    def keep(self, data):
        self[cid_of(data)] = data
        return cid_of(data)

    def model(self, path, **options):
        model, blobs, _ = store_model(path, self.keep)
        assert blobs
        return model, RunOptions(weights=blobs, **options)


@pytest.fixture
def store(monkeypatch):
    """Small models take the way of large ones, in blobs that end in the middle of tensors."""
    monkeypatch.setattr(reading, "MAX_FOLDED_BYTES", 0)
    monkeypatch.setattr(weights, "MAX_WEIGHT_BLOB_BYTES", 50_000)
    return Store()
