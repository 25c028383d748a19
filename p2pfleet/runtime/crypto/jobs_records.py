"""Validate, select and look up publishers' job records in the DHT."""

from collections.abc import Sequence

from p2pfleet.core.errors import Accept, Malformed
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.rules.jobs_record import jobs_key, judge_jobs_record, newest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedJobsRecord
from p2pfleet.ports.clock import Clock
from p2pfleet.runtime.crypto.signing import open_bytes

MAX_RECORD_BYTES = MAX_FRAME_BYTES + 256


def opened_record(data: bytes) -> VerifiedJobsRecord:
    """Decode and verify a DHT value as a jobs record. Raises :class:`Malformed`."""
    if len(data) > MAX_RECORD_BYTES:
        raise Malformed("the value is too long")
    verified = open_bytes(data)
    if not isinstance(verified, VerifiedJobsRecord):
        raise Malformed("the value is another kind of signed body")
    return verified


class JobsRecords:
    """The port ``RecordRule`` for jobs records, in a network with these ``terms``."""

    def __init__(self, terms: NetworkTerms, clock: Clock) -> None:
        self._terms = terms
        self._clock = clock

    def validate(self, key: str, data: bytes) -> None:
        """Raise :class:`Malformed` if ``data`` must not be stored under ``key``."""
        record = opened_record(data).record
        if jobs_key(record.publisher) != key:
            raise Malformed("the value is stored under another publisher's key")
        verdict = judge_jobs_record(record, self._terms, self._clock.wall_ms())
        if not isinstance(verdict, Accept):
            raise Malformed(verdict.reason)

    def select(self, key: str, values: Sequence[bytes]) -> int:
        """Return the index of the newest of several valid values. Raises :class:`Malformed`."""
        return newest([opened_record(data).record for data in values])
