"""The changes of keys that the present owner signs: a recovery key, and a successor."""

import secrets
import time
from pathlib import Path

from p2pfleet.adapters.store.sqlite_store import active_own_jobs
from p2pfleet.core.errors import usage_error
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import Project, put_project
from p2pfleet.node.project.owner import hosts, key_changes
from p2pfleet.node.project.owner.held_key import MakeKey, Owned, next_key, node_runs
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.owner.recovery_file import TEXTS, Recovery, check_place, write_recovery
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote
from p2pfleet.runtime.crypto.signing import Signer


def add_recovery_key(folder: Path, now: Owned, place: Path | None) -> tuple[Project, Path, bool]:
    """Appoint a new recovery key, and write it to ``place`` or beside ``folder``.

    Returns:
        The project, the key's file, and whether the folder's node runs.

    Raises:
        P2pfleetError: The project has a recovery key, or the file cannot be written there.
    """
    known = now.project
    if known.recovery:
        raise usage_error(
            f"{known.description.name!r} has a recovery key, which cannot be replaced: a thief "
            "could do the same.",
            "If it is lost, stolen or not yours, start a new project.",
        )
    check_place(place, folder)
    running, seed = node_runs(folder), secrets.token_bytes(32)
    now_ms = time.time_ns() // 10**6
    project = key_changes.with_recovery_key(known, now.signer, Signer(seed).peer, now_ms)
    texts = {key: getattr(known.description, key) for key in TEXTS}
    file = write_recovery(Recovery(seed, now.network, project.changes, texts), place, folder)
    put_project(folder, project, folder_key(folder, existing=True).peer)
    if running:
        folders.reload_network(folder)
    return project, file, running


def check_handover(known: Project, holder: Path, abandon_jobs: bool) -> None:
    """Raise :class:`P2pfleetError` unless the key in ``holder`` can be replaced now.

    A job that is halted only waits to be collected, so it does not count as unfinished.
    """
    key_changes.check_replaceable(known)
    jobs = [job.hex() for job in active_own_jobs(holder / "node.sqlite")]
    jobs = [job for job in jobs if not JobNote.read(holder / SUBMITTED, job).halted]
    if jobs and not abandon_jobs:
        raise usage_error(
            f"Only the present key can finish its jobs, and {len(jobs)} of them are unfinished: "
            f"{', '.join(job[:12] for job in jobs[:5])}.",
            "Nothing was changed. Wait for them, or give --abandon-jobs, which stops them and "
            "keeps their finished rows for the same commands to reuse.",
        )


def hand_over(folder: Path, holder: Path, now: Owned, make: MakeKey) -> tuple[Project, int]:
    """Give the project to a new key in ``holder``. Return it, and the number of its members."""
    network, known, old = now
    closed = network.parameters.closed
    members = key_changes.all_members(network, folder) if closed else []
    with next_key(make, holder, network, folder) as new:
        now_ms = time.time_ns() // 10**6
        project = key_changes.replaced(known, old, new, now_ms, hosts.own_hosts(folder).load())
        after = key_changes.signed_again(network, project, new, members, now_ms)
        put_project(folder, project, new.peer if holder == folder else None, after)
    return project, len(members)
