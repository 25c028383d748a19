"""Apply writes to the store's tables, with one function per kind of write."""

import itertools
import sqlite3
import time
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import msgspec
from msgspec.structs import astuple

from p2pfleet.adapters.store.database import insert_rows
from p2pfleet.adapters.store.job_history import delete_jobs
from p2pfleet.core import effects as ef
from p2pfleet.core.errors import Malformed
from p2pfleet.core.rules import commitment
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.messages import Hash, Receipt, RevealItem, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES


class _FrameHead(msgspec.Struct, frozen=True, array_like=True, tag="p2pfleet/1/frame"):
    """Where a frame stands. The frame was verified when it came; its entries, which can be a
    thousand, are skipped here instead of decoded once more."""

    network: bytes
    job: bytes
    author: bytes
    incarnation: int
    sequence: int
    entries: msgspec.Raw
    shard: int


class SeedData(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What is kept of a seed under its hash."""

    seed: Hash
    items: tuple[RevealItem, ...]


_FORGOTTEN = ("frames", "units", "seeds", "snapshots", "keys_given", "delegations", "visitors")
_head_decoder = msgspec.msgpack.Decoder(_FrameHead)


def carry_out(connection: sqlite3.Connection, writes: Sequence[ef.Write]) -> None:
    """Carry the writes out in their order, inside the caller's transaction.

    A write about a job that was never saved, and one that contradicts itself, is our own mistake:
    AssertionError (or sqlite3.IntegrityError).
    """
    # Neighbours of one kind go to SQLite together; the order stays.
    for kind, run in itertools.groupby(writes, key=type):
        _WRITERS[kind](connection, list(run))


def _save_jobs(connection: sqlite3.Connection, writes: Sequence[ef.SaveJob]) -> None:
    connection.executemany(
        "INSERT INTO jobs (job, manifest, own) VALUES (?, ?, ?)"
        " ON CONFLICT (job) DO UPDATE SET state = 'active', closure = NULL WHERE own = 0",
        [(write.job, codec.encode(write.manifest), write.own) for write in writes],
    )


def _close_jobs(connection: sqlite3.Connection, writes: Sequence[ef.CloseJob]) -> None:
    for write in writes:
        closure = None if write.closure is None else codec.encode(write.closure)
        changed = connection.execute(
            "UPDATE jobs SET state = ?, closure = ? WHERE job = ?",
            (write.state, closure, write.job),
        ).rowcount
        if changed != 1:
            raise AssertionError(f"job {write.job.hex()} is closed but was never saved")
        if write.state == ef.KEPT:
            _forget(connection, [write.job], set(_FORGOTTEN) - {"frames", "units", "visitors"})


def _save_frames(connection: sqlite3.Connection, writes: Sequence[ef.SaveFrame]) -> None:
    heads = [_head(write.frame) for write in writes]
    for head, write in zip(heads, writes, strict=True):
        if head.job != write.job:
            raise AssertionError(f"a frame of job {head.job.hex()} is saved under another")
    _number_peers(connection, (head.author for head in heads))
    connection.executemany(
        "INSERT INTO frames (job, author, shard, incarnation, sequence, sealed)"
        " VALUES ((SELECT number FROM jobs WHERE job = ?),"
        "  (SELECT number FROM peers WHERE peer = ?), ?, ?, ?, ?)"
        " ON CONFLICT (job, author, shard, incarnation, sequence) DO NOTHING",
        [
            (*_place(head), codec.encode(write.frame))
            for head, write in zip(heads, writes, strict=True)
        ],
    )


def _place(head: _FrameHead) -> tuple[bytes, bytes, int, int, int]:
    return head.job, head.author, head.shard, head.incarnation, head.sequence


def _head(frame: Sealed) -> _FrameHead:
    try:
        return _head_decoder.decode(frame.body)
    except msgspec.MsgspecError as error:
        raise AssertionError(f"what is saved as a frame is none: {error}") from error


def _save_units(connection: sqlite3.Connection, writes: Sequence[ef.SaveUnits]) -> None:
    now_ms = time.time_ns() // 1_000_000
    jobs = _numbers(connection, "job", {write.job for write in writes})
    insert_rows(
        connection,
        "INSERT INTO units (job, unit, state, detail, certified_ms, over_ms) VALUES {}"
        " ON CONFLICT (job, unit)"
        " DO UPDATE SET state = excluded.state, detail = excluded.detail,"
        " certified_ms = coalesce(certified_ms, excluded.certified_ms),"
        " over_ms = coalesce(over_ms, excluded.over_ms)",
        [
            (
                jobs[write.job],
                row.unit,
                row.state,
                row.detail,
                now_ms if row.state in ("certified", "settled") else None,
                now_ms if row.state in ("settled", "failed") else None,
            )
            for write in writes
            for row in write.rows
        ],
    )


def _save_seeds(connection: sqlite3.Connection, writes: Sequence[ef.SaveSeed]) -> None:
    for write in writes:
        if commitment.seed_hash(write.seed.seed) != write.seed.seed_hash:
            raise AssertionError("a seed is saved under another's hash")
    connection.executemany(
        "INSERT INTO seeds (job, seed_hash, data)"
        " VALUES ((SELECT number FROM jobs WHERE job = ?), ?, ?)"
        " ON CONFLICT (job, seed_hash) DO NOTHING",
        [
            (
                write.job,
                write.seed.seed_hash,
                codec.encode(SeedData(write.seed.seed, write.seed.items)),
            )
            for write in writes
        ],
    )


def _save_reputation_updates(
    connection: sqlite3.Connection, writes: Sequence[ef.SaveReputationUpdates]
) -> None:
    rows = [(write.job, row) for write in writes for row in write.rows]
    for kept, run in itertools.groupby(rows, key=lambda each: bool(each[1].kind)):
        if kept:
            _insert_by_peer(
                connection,
                "INSERT INTO moves (job, unit, peer, kind) VALUES {}"
                " ON CONFLICT (job, unit, peer) DO UPDATE SET kind = excluded.kind",
                [(job, row.unit, row.peer, row.kind) for job, row in run],
            )
        else:
            connection.executemany(
                "DELETE FROM moves WHERE job = (SELECT number FROM jobs WHERE job = ?)"
                " AND unit = ? AND peer = (SELECT number FROM peers WHERE peer = ?)",
                [(job, row.unit, row.peer) for job, row in run],
            )


def _save_audits(connection: sqlite3.Connection, writes: Sequence[ef.SaveAudits]) -> None:
    connection.executemany(
        "UPDATE jobs SET audits = ? WHERE job = ?",
        [(codec.encode(write.tally), write.job) for write in writes],
    )


def _save_keys_given(connection: sqlite3.Connection, writes: Sequence[ef.SaveKeysGiven]) -> None:
    _insert_by_peer(
        connection,
        "INSERT INTO keys_given (job, unit, peer) VALUES {}"
        " ON CONFLICT (job, unit, peer) DO NOTHING",
        [(write.job, row.unit, row.peer) for write in writes for row in write.rows],
    )


def _save_delegations(connection: sqlite3.Connection, writes: Sequence[ef.SaveDelegation]) -> None:
    connection.executemany(
        "INSERT INTO delegations (job, box, listed)"
        " VALUES ((SELECT number FROM jobs WHERE job = ?), ?, ?)"
        " ON CONFLICT (job) DO UPDATE SET box = excluded.box, listed = excluded.listed",
        [(write.job, write.box, write.listed) for write in writes],
    )


def _save_records(connection: sqlite3.Connection, writes: Sequence[ef.SaveRecords]) -> None:
    rows = [row for write in writes for row in write.rows]
    _number_peers(connection, (row.peer for row in rows))
    connection.executemany(
        "INSERT OR REPLACE INTO records"
        " (model_class, peer, agreed, contradicted, milli, faults, own, caught_ms, catches)"
        " VALUES (?, (SELECT number FROM peers WHERE peer = ?), ?, ?, ?, ?, ?, ?, ?)",
        [
            (row.model_class, row.peer, *astuple(row.record)[:5], row.caught_ms, row.catches)
            for row in rows
        ],
    )


def _save_earnings(connection: sqlite3.Connection, writes: Sequence[ef.SaveEarnings]) -> None:
    _insert_by_peer(
        connection,
        "INSERT INTO earnings (job, unit, peer, credit) VALUES {}",
        [(write.job, row.unit, row.peer, row.credit) for write in writes for row in write.rows],
    )


def _save_receipts(connection: sqlite3.Connection, writes: Sequence[ef.SaveReceipt]) -> None:
    receipts = [(_receipt(write.receipt), write) for write in writes]
    if any(receipt.job != write.job for receipt, write in receipts):
        raise AssertionError("a receipt of one job is saved under another")
    _number_peers(connection, (receipt.peer for receipt, _ in receipts))
    # A late receipt is skipped if the limit on the history has deleted its job.
    connection.executemany(
        "INSERT INTO receipts (job, peer, number, sealed)"
        " SELECT number, (SELECT number FROM peers WHERE peer = ?), ?, ? FROM jobs WHERE job = ?"
        " ON CONFLICT (job, peer) DO UPDATE SET number = excluded.number, sealed = excluded.sealed"
        " WHERE excluded.number > receipts.number",
        [
            (receipt.peer, receipt.number, codec.encode(write.receipt), receipt.job)
            for receipt, write in receipts
        ],
    )


def _save_spent(connection: sqlite3.Connection, writes: Sequence[ef.SaveSpent]) -> None:
    connection.executemany(
        "INSERT OR IGNORE INTO spent (job, peer, step, measured)"
        " SELECT receipts.job, receipts.peer, ?, ? FROM receipts"
        " JOIN jobs ON jobs.number = receipts.job JOIN peers ON peers.number = receipts.peer"
        " WHERE jobs.job = ? AND jobs.own <> 0 AND peers.peer = ?",
        [(write.step, write.measured, write.job, write.peer) for write in writes],
    )


def _receipt(sealed: Sealed) -> Receipt:
    try:
        receipt: Receipt = codec.decode(sealed.body, Receipt, MAX_FRAME_BYTES)
    except Malformed as error:
        raise AssertionError(f"what is saved as a receipt is none: {error}") from error
    return receipt


def _save_snapshots(connection: sqlite3.Connection, writes: Sequence[ef.SaveSnapshot]) -> None:
    for write in writes:
        if write.replaces:
            connection.execute(
                "DELETE FROM snapshots WHERE job = (SELECT number FROM jobs WHERE job = ?)",
                (write.job,),
            )
        connection.execute(
            "INSERT INTO snapshots (job, hash, sealed)"
            " VALUES ((SELECT number FROM jobs WHERE job = ?), ?, ?)"
            " ON CONFLICT (job, hash) DO NOTHING",
            (write.job, write.snapshot.hash, codec.encode(write.snapshot)),
        )


def _save_visitors(connection: sqlite3.Connection, writes: Sequence[ef.SaveVisitor]) -> None:
    connection.executemany(
        "INSERT INTO visitors (job, peer, sealed)"
        " VALUES ((SELECT number FROM jobs WHERE job = ?), ?, ?)"
        " ON CONFLICT (job, peer) DO NOTHING",
        [(write.job, write.statement.signer, codec.encode(write.statement)) for write in writes],
    )


def _save_proofs(connection: sqlite3.Connection, writes: Sequence[ef.SaveProof]) -> None:
    for write in writes:
        for frame in (write.first, write.second):
            if _head(frame).author != write.peer:
                raise AssertionError("a proof against one peer is made of another's frames")
    _number_peers(connection, (write.peer for write in writes))
    connection.executemany(
        "INSERT INTO proofs (peer, first, second)"
        " VALUES ((SELECT number FROM peers WHERE peer = ?), ?, ?)"
        " ON CONFLICT (peer) DO NOTHING",
        [(write.peer, codec.encode(write.first), codec.encode(write.second)) for write in writes],
    )


def _save_jobs_records(connection: sqlite3.Connection, writes: Sequence[ef.SaveJobsRecord]) -> None:
    connection.executemany(
        "INSERT INTO jobs_records (publisher, sealed) VALUES (?, ?)"
        " ON CONFLICT (publisher) DO UPDATE SET sealed = excluded.sealed",
        [(write.record.signer, codec.encode(write.record)) for write in writes],
    )


def _forget_jobs_records(
    connection: sqlite3.Connection, writes: Sequence[ef.ForgetJobsRecord]
) -> None:
    connection.executemany(
        "DELETE FROM jobs_records WHERE publisher = ?", [(write.publisher,) for write in writes]
    )


def _save_requirements(
    connection: sqlite3.Connection, writes: Sequence[ef.SaveRequirement]
) -> None:
    connection.execute(
        "INSERT INTO requirement (number, sealed) VALUES (1, ?)"
        " ON CONFLICT (number) DO UPDATE SET sealed = excluded.sealed",
        (codec.encode(writes[-1].requirement),),
    )


def _save_members(connection: sqlite3.Connection, writes: Sequence[ef.SaveMembers]) -> None:
    connection.executemany(
        "INSERT INTO members (page, sealed) VALUES (?, ?)"
        " ON CONFLICT (page) DO UPDATE SET sealed = excluded.sealed",
        [(write.page, codec.encode(write.members)) for write in writes],
    )


def _save_acceptances(connection: sqlite3.Connection, writes: Sequence[ef.SaveAcceptance]) -> None:
    connection.executemany(
        "INSERT INTO acceptances (key, peer, sealed) VALUES (?, ?, ?)"
        " ON CONFLICT (key, peer) DO UPDATE SET sealed = excluded.sealed",
        [(write.key, write.peer, codec.encode(write.acceptance)) for write in writes],
    )


def _drop_acceptances(connection: sqlite3.Connection, writes: Sequence[ef.DropAcceptance]) -> None:
    connection.executemany(
        "DELETE FROM acceptances WHERE (key, peer) = (?, ?)",
        [(write.key, write.peer) for write in writes],
    )


def _forget_jobs(connection: sqlite3.Connection, writes: Sequence[ef.ForgetJob]) -> None:
    _forget(connection, [write.job for write in writes], _FORGOTTEN)
    jobs = [(write.job,) for write in writes]
    connection.executemany("UPDATE jobs SET state = 'removed' WHERE job = ? AND own <> 0", jobs)


def _forget(connection: sqlite3.Connection, jobs: Sequence[bytes], tables: Iterable[str]) -> None:
    for table in tables:
        connection.executemany(
            f"DELETE FROM {table} WHERE job = (SELECT number FROM jobs WHERE job = ?)",  # noqa: S608
            [(job,) for job in jobs],
        )


def _insert_by_peer(
    connection: sqlite3.Connection, statement: str, rows: Sequence[tuple[Any, ...]]
) -> None:
    """Insert rows that start with job, unit and peer, with jobs and peers by their numbers."""
    named = dict.fromkeys([row[2] for row in rows])
    _number_peers(connection, named)
    jobs = _numbers(connection, "job", {row[0] for row in rows})
    peers = _numbers(connection, "peer", named)
    numbered = [(jobs[job], unit, peers[peer], *rest) for job, unit, peer, *rest in rows]
    insert_rows(connection, statement, numbered)


def _numbers(
    connection: sqlite3.Connection, kind: Literal["job", "peer"], ids: Iterable[bytes]
) -> dict[bytes, int | None]:
    """The numbers of jobs or peers; ``None``, which no table takes, for those that have none."""
    query = f"SELECT (SELECT number FROM {kind}s WHERE {kind} = ?)"  # noqa: S608
    return {one: connection.execute(query, (one,)).fetchall()[0][0] for one in ids}


def _number_peers(connection: sqlite3.Connection, peers: Iterable[bytes]) -> None:
    connection.executemany(
        "INSERT INTO peers (peer) VALUES (?) ON CONFLICT (peer) DO NOTHING",
        [(peer,) for peer in sorted(set(peers))],
    )


_WRITERS: dict[type[ef.Write], Any] = {
    ef.SaveJob: _save_jobs,
    ef.CloseJob: _close_jobs,
    ef.SaveFrame: _save_frames,
    ef.SaveUnits: _save_units,
    ef.SaveSeed: _save_seeds,
    ef.SaveReputationUpdates: _save_reputation_updates,
    ef.SaveAudits: _save_audits,
    ef.SaveRecords: _save_records,
    ef.SaveEarnings: _save_earnings,
    ef.SaveReceipt: _save_receipts,
    ef.SaveSpent: _save_spent,
    ef.SaveSnapshot: _save_snapshots,
    ef.SaveVisitor: _save_visitors,
    ef.SaveProof: _save_proofs,
    ef.SaveRequirement: _save_requirements,
    ef.SaveMembers: _save_members,
    ef.SaveAcceptance: _save_acceptances,
    ef.DropAcceptance: _drop_acceptances,
    ef.SaveJobsRecord: _save_jobs_records,
    ef.ForgetJobsRecord: _forget_jobs_records,
    ef.SaveKeysGiven: _save_keys_given,
    ef.SaveDelegation: _save_delegations,
    ef.ForgetJob: _forget_jobs,
    ef.DeleteJob: delete_jobs,
}
