"""The file ``submitted/ID.json``: what only its publisher knows about a job."""

from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from p2pfleet.core.model.rows import StoredLayout
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.durable_file import replace_file
from p2pfleet.publishing.records.earlier_votes import EarlierVotes
from p2pfleet.publishing.records.term_groups import LEAST_LIMITS

SUBMITTED: Final = "submitted"
"""The subfolder of a data folder that holds the notes."""
VERSION: Final = 1

JobText = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


class RetryOf(msgspec.Struct, frozen=True):
    """The ``job`` that a retry repeats, and the number that each of the retry's items has there.

    That is the job before it in the chain, or the first one if that has void items to repeat.
    """

    job: JobText
    items: tuple[Annotated[int, Meta(ge=0, lt=2**53)], ...] = msgspec.field(name="units")


class JobNote(msgspec.Struct, frozen=True):
    """A publisher's note on one job. It is durable before any peer hears of the job.

    Attributes:
        version: That of the file. Releases up to 0.4.0 wrote none.
        request: The fields of the ``SubmitRequest``, as ``noted`` gives them.
        fitted: The limits that the request left open.
        fingerprint: Equal for equal requests; ``inputs`` is equal for equal inputs.
        retry: The job that retries this one.
        unit_names: What ``UnitNames.stored`` returned, as JSON. It can be large, and few need it.
        ringers: The unit and digest of each, which stay secret until the job ends.
        earlier_votes: Set in a copy of a job that an earlier key of the data folder published.
        layout: Where the user's rows are. Without it, the job's bound counts units.
        own_cores: The cores that compute the job here; ``own_cores_asked`` is the request's value.
        unit_ms: About how long a unit takes on one of them; ``output_bytes`` is its output.
        started_ms: When the first job of its task or series was published; 0 for a job alone.
        follows: The job before it in a series, and whether it relaxes the audit rate of that.
        withheld: No peer was told of it, because its audits would repeat all their work.
        halted: Its work was stopped. It is closed once its results are collected.
    """

    version: int = VERSION
    request: dict[str, Any] = {}
    fitted: list[str] | None = None
    fingerprint: str = ""
    inputs: str = ""
    retry_of: RetryOf | None = None
    retry: JobText | None = None
    unit_names: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"[]"))
    ringers: list[tuple[int, str]] = []
    ringers_secret: str = ""
    earlier_votes: EarlierVotes | None = None
    layout: StoredLayout | None = None
    own_cores: Annotated[int, Meta(ge=0)] | None = None
    own_cores_asked: int | None = None
    unit_ms: Annotated[int, Meta(ge=0, lt=2**40)] = 1_000
    started_ms: Annotated[int, Meta(ge=0, lt=2**53)] = 0
    follows: tuple[JobText, bool] | None = None
    output_bytes: Annotated[int, Meta(ge=0, lt=2**40)] = 0
    withheld: bool = False
    halted: bool = False

    @classmethod
    def read(cls, notes: Path, job: str) -> JobNote:
        """Return the note of ``job`` in the folder ``notes``; an empty one if it is gone."""
        try:
            note = msgspec.json.decode(note_path(notes, job).read_bytes(), type=cls)
        except OSError, UnicodeError, msgspec.MsgspecError:
            return cls()
        if note.fitted is None:  # release 0.1.0 noted only their defaults
            fitted = [name for name, low in LEAST_LIMITS.items() if note.request.get(name) == low]
            return msgspec.structs.replace(note, fitted=fitted)
        return note

    @property
    def given(self) -> dict[str, Any]:
        """The fields of the request as it was made, with its open limits as ``None``."""
        return self.request | dict.fromkeys(self.fitted or ()) | {"own_cores": self.own_cores_asked}

    def save(self, notes: Path, job: str) -> None:
        """Write it durably."""
        replace_file(note_path(notes, job), msgspec.json.encode(self))


def is_copy(manifest: Manifest) -> bool:
    """Whether a job only holds results from another data folder. No peer may hear of it."""
    return manifest.expires_ms == manifest.issued_ms


def note_path(notes: Path, job: str) -> Path:
    """Return the file with the note of ``job``, a full id in hexadecimal."""
    return notes / f"{job}.json"
