"""A publisher that does not look at what it publishes.

    python -m tests.e2e.careless_publisher DATA_DIR NETWORK

A node like any other, but that ``submit`` takes the model and the inputs (canonical bundles, one a
file) as they are, where the real one would refuse them. So strangers' volunteers get to see them.
"""

from __future__ import annotations

import secrets
import sys
from functools import partial
from pathlib import Path
from typing import Any

import trio

from p2pfleet.config.node_file import load_config
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Digest, cid_of, sha256
from p2pfleet.core.model.job import Exact, UnitInput, UnitTable
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.local.embedded import supervise
from p2pfleet.node.app import RunningNode, SubmitRequest, open_node
from p2pfleet.ports.bulk import Packs
from p2pfleet.publishing.node.submit.model.job_model import Pin
from p2pfleet.publishing.node.submit.prepared import PreparedJob, PublisherContext
from p2pfleet.publishing.node.submit.submission import lease_ms, limits_of, stop_of


async def prepare_unseen(
    request: SubmitRequest, publisher: PublisherContext, *, packs: Packs, pin: Pin, **unused: object
) -> PreparedJob:
    """The manifest and its blobs, whatever is in them; a new job each time."""
    model, *members = _read([request.model, *request.inputs])
    units, offset = [], 0
    for member in members:
        units.append(UnitInput(0, offset, len(member), Digest(sha256(member))))
        offset += len(member)
    pack = b"".join(members)
    table = UnitTable((cid_of(pack),), tuple(units))
    blobs = (model, encode(table), pack)
    pin([cid_of(blob) for blob in blobs])
    for blob in blobs:
        packs.add(blob)
    manifest = Manifest(
        network=publisher.network,
        publisher=publisher.peer,
        name=request.name,
        model=cid_of(model),
        model_bytes=len(model),
        table=cid_of(encode(table)),
        table_bytes=len(encode(table)),
        units=len(units),
        total_bytes=offset,
        limits=limits_of(request.limits),
        comparison=Tolerance() if request.checking.tolerance else Exact(),
        stop=stop_of(request.checking),
        shards=1,
        lease_ms=lease_ms(request.limits),
        issued_ms=publisher.wall_ms,
        expires_ms=publisher.wall_ms + 3600 * 1000,
        salt=secrets.token_bytes(16),
    )
    return PreparedJob(manifest, tuple(map(cid_of, blobs)), tuple(map(str, range(len(units)))))


def _read(paths: list[str]) -> list[bytes]:
    return [Path(path).read_bytes() for path in paths]


def main() -> None:
    data_dir, network = map(Path, sys.argv[1:])
    config = load_config(
        None,
        data_dir=data_dir,
        network=network,
        listen=["/ip4/127.0.0.1/tcp/0"],
        roles=("publisher",),
    )

    async def serve(node: RunningNode) -> None:
        unseen: Any = partial(prepare_unseen, packs=node.job_service.packs)
        node.job_service.submitter.prepare = unseen
        await trio.sleep_forever()

    supervise(open_node(config), serve)


if __name__ == "__main__":
    main()
