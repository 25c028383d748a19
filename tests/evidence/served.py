"""A data folder with results, and the control methods through which a client reads them."""

from __future__ import annotations

import json

import msgspec
import numpy as np

from p2pfleet.core.model.ids import sha256
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.publishing.node.results.outcomes import Answer, Changes
from tests.cli.fake_node import DONE
from tests.evidence.stored_job import bundle

PAGE = 2


def record(item):
    if isinstance(item, str):
        return item
    return bundle(**{name: np.asarray(value) for name, value in item.items()})


class Served:
    """Reports units last to first and ``PAGE`` at a time, because a reader may rely on no order."""

    def __init__(self, data_dir, **view):
        self.data_dir, self.view = data_dir, {**DONE, "state": "cancelled", **view}
        self.answers, self.batchings = {}, {}
        (data_dir / "submitted").mkdir(parents=True, exist_ok=True)

    def add(self, job, units, names=None, retry_of=None, batching=None):
        """Add a job. A unit is its outputs, why it failed, ``None`` if open, or a list: a batch."""
        self.answers[job], self.batchings[job] = {}, batching or Batching(len(units))
        for number, unit in enumerate(units):
            if isinstance(unit, str):
                self.answers[job][number] = Answer(number, "failed", unit)
            elif unit is not None:
                data = encode_batch(map(record, unit)) if isinstance(unit, list) else record(unit)
                file = self.data_dir / "submitted" / sha256(data).hex()
                file.write_bytes(data)
                place = {"path": str(file), "length": len(data)}
                self.answers[job][number] = Answer(number, "settled", digest=file.name, **place)
        self.note(job, unit_names=names or [], retry_of=retry_of)
        if retry_of is not None:
            self.note(retry_of["job"], retry=job)

    def note(self, job, **fields):
        path = self.data_dir / "submitted" / f"{job}.json"
        before = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(json.dumps(before | fields))

    def change(self, job, unit, **fields):
        self.answers[job][unit] = msgspec.structs.replace(self.answers[job][unit], **fields)

    def call(self, method, **params):
        return getattr(self, method)(**params)

    def scan(self, job):
        return {**self.view, "id": job, "units": self.batchings[job].items}

    def changes(self, job, cursor, again):
        answers, start = self.answers[job], 0 if cursor is None else cursor[1]
        end = min(len(answers), start + PAGE)
        found = [answers[unit] for unit in [*sorted(answers, reverse=True)[start:end], *again]]
        view, batching = self.scan(job), self.batchings[job]
        return msgspec.to_builtins(Changes(view, batching, found, ("log", end), end < len(answers)))
