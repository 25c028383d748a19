"""Labels that describe a job's purpose. The publisher sets them; they cannot be verified."""

from typing import Annotated, Final

from msgspec import Meta

from p2pfleet.core.model.packed import Packed

OTHER: Final = "other"
SUBJECTS: Final = (
    "astronomy",
    "biology",
    "chemistry",
    "climate",
    "machine-learning",
    "mathematics",
    "medicine",
    "physics",
    OTHER,
)
PURPOSE_MAX: Final = 160
LICENCE_MAX: Final = 64

# Excludes control characters, line separators and bidirectional controls, which could make a
# terminal show something other than what was signed.
LINE = r"^[^\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*\Z"
LINES = r"^[^\x00-\x09\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*\Z"


class Labels(Packed, frozen=True):
    """A short ``purpose``, one of ``SUBJECTS``, and the SPDX ``licence`` of model and results."""

    purpose: Annotated[str, Meta(max_length=PURPOSE_MAX, pattern=LINE)] = ""
    subject: Annotated[str, Meta(max_length=32, pattern=r"^[a-z]+(-[a-z]+)*\Z")] = OTHER
    licence: Annotated[str, Meta(max_length=LICENCE_MAX, pattern=r"^[A-Za-z0-9.+:() -]*\Z")] = ""

    @property
    def known_subject(self) -> str:
        """The subject, or ``other`` if this version does not know it."""
        return self.subject if self.subject in SUBJECTS else OTHER
