"""The task's rows, and which of them a table or a node's store has.

Each row has a vector of its own, so an output names its rows without the owner's row index.
"""

from __future__ import annotations

import functools
import itertools
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow.parquet as pq

from p2pfleet.adapters.store.database import read_only
from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate
from p2pfleet.runtime.crypto.private_jobs import JobCipher, secret_from
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.tasks import tiny

_WORDS = itertools.combinations_with_replacement(tiny.WORDS[5:], 8)
TEXTS = [" ".join(words) for words in _WORDS][:640]
VECTORS = np.array([tiny.unit(tiny.tokens_of(text).mean(0)) for text in TEXTS])
ALL_ROWS = frozenset(range(len(TEXTS)))


class Result(NamedTuple):
    """A row, as one job has computed it."""

    job: str
    row: int


def row_of(vector) -> int | None:
    close = np.abs(VECTORS - np.asarray(vector, float)).max(1) < 1e-5
    return int(close.argmax()) if close.any() else None


class Table(NamedTuple):
    """The rows of a file that have the right vector, a wrong one, or none."""

    right: frozenset[int] = frozenset()
    wrong: frozenset[int] = frozenset()
    empty: frozenset[int] = frozenset()


def read_table(file: Path) -> Table:
    right, wrong, empty = set(), set(), set()
    for line in pq.read_table(file).to_pylist():
        if "embedding" in line:  # the other task writes labels
            row, vector = TEXTS.index(line["text"]), line["embedding"]
            if vector is None or set(vector) == {None}:
                empty.add(row)
            else:
                (right if row_of(vector) == row else wrong).add(row)
    return Table(frozenset(right), frozenset(wrong), frozenset(empty))


def _query(folder: Path, query: str) -> list[tuple]:
    """Read a store of any release. One that is just being created or moved gives nothing."""
    with suppress(sqlite3.Error), closing(read_only(folder / "node.sqlite")) as store:
        return store.execute(query).fetchall()
    return []


def stored_jobs(folder: Path, state: str = "%") -> list[str]:
    """Return a node's jobs, in the order in which it has heard of them."""
    found = _query(folder, f"SELECT job FROM jobs WHERE state LIKE '{state}' ORDER BY number")
    return [job.hex() for (job,) in found]


class Stored(NamedTuple):
    """The results that a store has with a certificate and with their output.

    Attributes:
        voted: Those for which volunteers have voted.
        own: Those that the publisher has computed although no volunteer had.
    """

    voted: frozenset[Result]
    own: frozenset[Result]


@functools.cache
def _rows_in(output: bytes) -> set[int]:
    """Return the rows of a unit's output. One of the other task has none."""
    (vectors,) = arrays_from_bundle(output, len(output)).values()
    return {row_of(vector) for vector in vectors} - {None}


_JOBS_KEYS: set[bytes] = set()
"""All that were seen, since a host's results may outlast their publisher's folder."""


def _decrypted(reader: FolderReader, certificate: Certificate, output: bytes) -> bytes:
    """Return an output readably. One of a copy or an earlier release is not encrypted."""
    for key in _JOBS_KEYS:
        if (stored := reader.store.job(certificate.job)) is None:
            raise KeyError(certificate.job)
        salt = stored_manifest(stored.manifest).salt
        with suppress(Malformed):
            cipher = JobCipher(secret_from(key, salt), salt).unit(certificate.unit)
            return cipher.decrypt("output", output)
    return output


def stored_results(folder: Path, states="'certified', 'settled'") -> Stored:
    voted, own = set(), set()
    for file in (*folder.parent.glob("*/jobs.key"), *folder.parent.glob("*/identity-*/jobs.key")):
        with suppress(FileNotFoundError):
            _JOBS_KEYS.add(file.read_bytes())
    units = _query(folder, f"SELECT detail FROM units WHERE state IN ({states})")
    with FolderReader(folder) as reader:
        for (detail,) in units:
            certificate = decode(detail, Certificate, len(detail))
            try:
                output = reader.read(cid_from_sha256(certificate.digest))[0]
                output = _decrypted(reader, certificate, output)
            except KeyError, OSError, P2pfleetError:
                continue
            (voted if certificate.votes else own).update(
                Result(certificate.job.hex(), row) for row in _rows_in(output)
            )
    return Stored(frozenset(voted), frozenset(own))
