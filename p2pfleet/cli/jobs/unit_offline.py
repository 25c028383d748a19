"""Run a unit from the data stored in a data folder while no node is running."""

from __future__ import annotations

import shlex
from typing import Any

import trio

from p2pfleet.adapters.sandbox import SandboxConfig, open_executors
from p2pfleet.adapters.store import FilePacks, SqliteStore, load_or_create_identity
from p2pfleet.cli.stored_job import STORE_FILE, find_stored_job, open_storage
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.wire.verified import VerifiedManifest, VerifiedRequirement
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.runtime.crypto.signing import Signer, open_sealed
from p2pfleet.runtime.executor.unit_run import UNIT_RUN, decided_unit, run_unit


def run_offline(place: DataDir, text: str, number: int) -> dict[str, Any]:
    """Run unit ``number`` of the job whose id begins with ``text``; see ``run_unit``.

    Raises :class:`P2pfleetError`, also when the folder does not hold all that it takes.
    """
    if not (place.folder / STORE_FILE).is_file():
        raise P2pfleetError(
            f"No node is running in {place.folder}, and no job is stored there.",
            f"Start one with: p2pfleet run{folder_option(place.folder)}",
            ExitCode.NO_NODE,
        )
    config = load_config(None, data_dir=place.folder, network=place.network)
    with open_storage(config) as (store, packs):
        try:
            return trio.run(_run_stored, config, store, packs, text, number)
        finally:
            packs.unpin(UNIT_RUN)


async def _run_stored(
    config: NodeConfig, store: SqliteStore, packs: FilePacks, text: str, number: int
) -> dict[str, Any]:
    start = f"p2pfleet run --data-dir {shlex.quote(str(config.data_dir))}"
    advice = f"Give more digits of its id, or start the node: {start}"
    stored = store.job(find_stored_job(store, text, advice))
    assert stored is not None
    try:
        opened = open_sealed(stored.manifest)
    except Malformed as error:
        raise P2pfleetError(
            f"The job is damaged in the store: {error}.", "Fetch it again.", ExitCode.DAMAGED
        ) from error
    assert isinstance(opened, VerifiedManifest)
    most = config.unit_limits
    sandbox_config = SandboxConfig(
        memory_bytes=most.memory_bytes, cpu_ms=most.cpu_ms, contrib_ops=config.contrib_ops
    )

    async def fetch(ref: BlobRef) -> None:
        own_cid = cid_from_sha256(ref.sha256)
        packs.pin(UNIT_RUN, [own_cid])
        if not packs.has(own_cid):
            raise P2pfleetError(
                f"The folder {config.data_dir} lacks data that the unit needs, and no node is "
                "running there to fetch it.",
                f"Start one and try again: {start}",
                ExitCode.NO_NODE,
            )

    async with open_executors(sandbox_config) as executors:
        consent = Consent(
            executors.strangers.report.capability,
            most,
            config.trusted_publishers,
            config.network.parameters.owner,
        )
        _take_requirement(consent, store, config)
        return await run_unit(
            stored.job,
            opened.manifest,
            number,
            packs=packs,
            sandbox=executors.own if stored.own else executors.strangers,
            fetch=fetch,
            consent=consent,
            own=stored.own,
            decided=decided_unit(store, stored.job, number),
            secret_of=_signer(config).job_secret if stored.own else None,
        )


def _signer(config: NodeConfig) -> Signer:
    """The key of this folder, whose own job this is."""
    return Signer(load_or_create_identity(config.data_dir / "identity.key"))


def _take_requirement(consent: Consent, store: SqliteStore, config: NodeConfig) -> None:
    """What the network's owner asked for last counts without a network as well."""
    sealed = store.requirement()
    if sealed is None:
        return
    try:
        verified = open_sealed(sealed)
    except Malformed:
        return  # the node says so when it starts
    assert isinstance(verified, VerifiedRequirement)
    consent.take(verified, config.network.id)
