"""Test a volunteer's choice of source for blobs that a host is still downloading."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from p2pfleet.core.model.ids import cid_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.inputs import ABSENT, COMING
from p2pfleet.ports.bulk import BlobNotFound, WrongBlob
from p2pfleet.runtime.executor.blobs.hosting import UNHEARD_S, Opening, Openings
from tests.core.samples import PAULA, SAMPLE, peer

HOST = peer("host")
MODEL = BlobRef(SAMPLE.manifest.model, 0, 25_600_000, cid_sha256(SAMPLE.manifest.model))
PATIENCE_S = 110


def download(has_at, coming_until, failure=BlobNotFound, parts=1):
    """Return the transfers as (second, sources), and the number of requests to the host."""
    transfers, requests = [], []

    async def fetch(job, ref, sources, swarm):
        now = trio.current_time()
        if transfers:  # it is stored
            return
        if PAULA not in sources and now < has_at:
            requests.append(now)
            raise failure("no")
        await trio.sleep(1)
        transfers.append((round(now), tuple(sources)))

    async def ask(host, request):
        return (COMING if trio.current_time() < coming_until else ABSENT,)

    async def main():
        hosts = SimpleNamespace(upstream=lambda: (HOST,), fellow_volunteers=tuple)
        shared = Openings(hosts, SimpleNamespace(ask=ask), fetch)
        async with trio.open_nursery() as nursery:
            for _ in range(parts):
                opening = Opening(SAMPLE.job, SAMPLE.manifest, shared)
                opening.expect([MODEL])
                nursery.start_soon(opening.fetch, SAMPLE.job, MODEL, (HOST, PAULA))

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return transfers, len(requests)


@pytest.mark.parametrize("parts", [1, 2])
def test_the_publisher_is_spared_while_the_blob_is_coming_and_parts_share_it(parts):
    assert download(has_at=60, coming_until=60, parts=parts)[0] == [(60, (HOST,))]


def test_the_publisher_is_asked_soon_if_the_host_does_not_expect_the_blob():
    assert download(has_at=1e9, coming_until=0)[0] == [(UNHEARD_S, (HOST, PAULA))]


def test_a_host_that_only_promises_delays_a_job_by_the_time_of_a_slow_line():
    ((second, sources),), _ = download(has_at=1e9, coming_until=1e9)
    assert (PATIENCE_S <= second <= PATIENCE_S + 2, PAULA in sources) == (True, True)


def test_a_damaged_copy_is_downloaded_only_once():
    assert download(1e9, 1e9, failure=WrongBlob) == ([(0, (PAULA,))], 1)
