"""Another option of a task does not send the model's weights again."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
import trio
from trio.testing import MockClock

from p2pfleet import Client
from p2pfleet.adapters.store.packs import FilePacks
from p2pfleet.core.model.ids import cid_from_sha256, cid_of, sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.weights_range import TRAILER_BYTES, trailer, without_trailer
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.runtime.executor.cached_weights import WEIGHTS_AT_ONCE, fetch_model, fetch_weights
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import prepare_task
from tests.support.models.weights import large_text_model
from tests.tasks.tiny import tokens_of, unit

MIB = 2**20
WEIGHTS = np.random.default_rng(0).bytes(5 * MIB)
PUBLISHER, STRANGER = b"p" * 32, b"s" * 32


def model_with(graph, weights=WEIGHTS, digest=None):
    return graph + weights + b"end" + trailer(digest or sha256(weights), len(graph), len(weights))


class Volunteer:
    """A store, and peers of which ``STRANGER`` changes or withholds what it sends."""

    def __init__(self, folder):
        self.packs = FilePacks(folder, 100 * MIB, 0)
        self.model, self.received, self.stranger = b"", 0, None

    async def fetch(self, partial, sources, swarm=False):
        ref = partial.ref
        for source in sources:
            data = self.model[ref.offset : ref.offset + ref.length]
            if source == STRANGER:
                data = await self.stranger(data)
            if data:
                self.received += len(data)
                partial.write(data)
                assert partial.finish()
                return source
        raise BlobNotFound

    async def whole(self, job, ref, sources):
        if not self.packs.has(ref.cid):
            await self.fetch(self.packs.partial(ref), [PUBLISHER])
        self.packs.pin(job, [ref.cid])

    def open(self, model, job=b"j" * 32):
        """Fetch ``model``, and return the bytes that this took."""
        self.model, self.received = model, 0
        ref = BlobRef(cid_of(model), 0, len(model), sha256(model))
        sources = (PUBLISHER, STRANGER) if self.stranger else (PUBLISHER,)
        clock = MockClock(autojump_threshold=1) if self.stranger is stalls else None
        trio.run(fetch_model, job, ref, sources, self.packs, self, self.whole, clock=clock)
        assert self.packs.read(ref.cid) == model
        return self.received


@pytest.fixture
def volunteer(tmp_path):
    found = Volunteer(tmp_path)
    yield found
    found.packs.close()


def test_only_the_graph_of_a_second_model_is_downloaded(volunteer):
    assert volunteer.open(model_with(b"mean")) > len(WEIGHTS)
    assert volunteer.open(model_with(b"cls")) == len(b"cls" + b"end") + 2 * TRAILER_BYTES
    assert volunteer.open(model_with(b"cls")) == 0
    assert volunteer.open(model_with(b"cls", WEIGHTS[::-1])) > len(WEIGHTS)


def test_the_weights_outlive_the_model_that_brought_them(volunteer):
    volunteer.open(model_with(b"mean"), b"1" * 32)
    volunteer.open(model_with(b"cls"), b"2" * 32)
    assert volunteer.packs.remove(b"1" * 32) > len(WEIGHTS)
    assert volunteer.open(model_with(b"max")) < 1000


async def wrong(data):
    return bytes(len(data))


async def stalls(data):
    await trio.sleep_forever()


@pytest.mark.parametrize("stranger", [wrong, stalls])
def test_a_faulty_peer_costs_a_whole_download(volunteer, stranger):
    volunteer.open(model_with(b"mean"))
    volunteer.stranger = stranger
    assert volunteer.open(model_with(b"cls")) > len(WEIGHTS)


def test_a_false_trailer_gives_no_name_to_other_bytes(volunteer):
    volunteer.open(model_with(b"mean", WEIGHTS[::-1], digest=sha256(WEIGHTS)))
    assert not volunteer.packs.has(cid_from_sha256(sha256(WEIGHTS)))


def test_a_false_trailer_copies_no_stored_blob(volunteer):
    volunteer.packs.add(WEIGHTS)
    model = model_with(b"mean", WEIGHTS[::-1], digest=sha256(WEIGHTS))
    assert volunteer.open(model) > len(WEIGHTS)
    assert volunteer.packs.used_bytes == len(WEIGHTS) + len(model)


def test_the_trailer_is_onnx_metadata(tmp_path):
    data = prepare_task(
        Embed(), large_text_model(tmp_path / "m"), ["red"], tmp_path
    ).model.read_bytes()
    (entry,) = onnx.load_from_string(data).metadata_props
    digest, offset, length = entry.value.split()
    assert entry.key == "p2pfleet.weights_range"
    assert sha256(data[int(offset, 16) :][: int(length, 16)]).hex() == digest
    assert len(data) - int(length, 16) < 10_000
    assert without_trailer(data) == data[:-126]


@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore:m has no modules.json")
def test_real_volunteers_compute_another_pooling_without_the_weights(tmp_path):
    folder = large_text_model(tmp_path / "m")
    with Client.local(2) as client:
        for pooling, pool in (("mean", lambda rows: rows.mean(0)), ("cls", lambda rows: rows[0])):
            before = client.status()["traffic_today"]["used_mb"]
            found = client.embed(folder, ["green cat"], pooling=pooling)
            np.testing.assert_allclose(found[0], unit(pool(tokens_of("green cat"))), atol=1e-5)
            moved = client.status()["traffic_today"]["used_mb"] - before
            assert moved > 4 if pooling == "mean" else moved < 1


def fetched(numbers, failing=None):
    """Return the second at which each blob's fetch began, and the error that ended all."""
    refs = [BlobRef(cid_of(bytes([n])), 0, n, sha256(bytes([n]))) for n in numbers]
    began = []

    async def fetch(ref):
        began.append((ref.length, trio.current_time()))
        await trio.sleep(0.5 if ref.length == failing else 1)
        if ref.length == failing:
            raise BlobNotFound("nobody has it")

    async def main():
        try:
            await fetch_weights(refs, fetch)
        except BlobNotFound as error:
            return str(error), trio.current_time()
        return None, trio.current_time()

    ended = trio.run(main, clock=MockClock(autojump_threshold=0))
    return sorted(began), ended


def test_weight_blobs_are_fetched_a_few_at_a_time_and_equal_ones_once():
    began, ended = fetched([1, 1, *range(2, 10)])
    assert began == [(n, (n - 1) // WEIGHTS_AT_ONCE) for n in range(1, 10)]
    assert ended == (None, 3)


def test_a_missing_weight_blob_ends_the_other_downloads_with_its_own_error():
    began, ended = fetched(range(1, 10), failing=2)
    assert [n for n, _ in began] == [1, 2, 3, 4]
    assert ended == ("nobody has it", 0.5)
