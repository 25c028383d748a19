"""Notes for the user. Code selects them by kind and fields, never by their wording."""

from typing import Any, Final, Self

REMARK: Final = "remark"
PACKING: Final = "packing"
"""How a job's model and units are packed. Tasks show it only on request."""
VOTING: Final = "voting"
"""How volunteers are chosen and checked. A run without any leaves it out."""
OTHER_JOB: Final = "other_job"
STOPPED_JOB: Final = "stopped_job"
AT_STAKE: Final = "at_stake"
REUSED: Final = "reused"
NOT_REUSED: Final = "not_reused"
EQUAL_ROWS: Final = "equal_rows"


class Note(str):
    """A sentence, with its ``kind`` and the ``fields`` that it states."""

    kind: str
    fields: dict[str, Any]

    def __new__(cls, text: str, kind: str = REMARK, **fields: Any) -> Self:
        note = super().__new__(cls, text)
        note.kind, note.fields = kind, fields
        return note

    @classmethod
    def of(cls, value: str | dict[str, Any]) -> Note:
        """Return a note, a plain text or the result of :meth:`as_json` as a note."""
        if isinstance(value, Note):
            return value
        return cls(value) if isinstance(value, str) else cls(**value)

    def as_json(self) -> dict[str, Any]:
        """Return the text, the kind and the fields as one object."""
        return {"text": str(self), "kind": self.kind, **self.fields}
