"""The request to publish a job.

In the code it is a few values, such as its checking and its limits. Keywords, the control socket
and the notes on jobs have the same fields without that nesting: the flat form.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final, Self

import msgspec
from msgspec.structs import asdict, fields, replace

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.publishing.records.term_groups import (
    Checking,
    Description,
    JobLimits,
    Privacy,
    Schedule,
    Term,
    declared_terms,
)

Flat = dict[str, Any]


class Series(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A job's place among the jobs of one call of ``map``, which are audited as one.

    Attributes:
        items: The items of the call, or as many as have been read.
        follows: The id of the job before this one, in hexadecimal.
        passed: The items of the call before and after that job.
        scale: If the job is only a sample for an estimate, how many times larger the whole is.
        computed: How many rows of a task are expected to need computing.
        ending_cores: The fleet's rate, if it is known and the task ends soon after this job.
        waits: The open parts before it.
        open_ended: An unknown number of further rows follows.
    """

    items: int
    follows: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")] | None = None
    passed: tuple[int, int] = (0, 0)
    scale: Annotated[float, msgspec.Meta(ge=1, le=1e15)] = 1.0
    computed: int = 0
    ending_cores: float = 0.0
    waits: int = 0
    open_ended: bool = False


class Reading(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How the node turns input files into units. A task's command has done that already.

    Attributes:
        split: ``AXIS`` or ``AXIS:SIZE``.
        unit_seconds: Split the inputs so that a unit takes about this long here.
        columns: The columns of input tables, as a list or in the syntax of ``--columns``.
        sheet: The sheet of input workbooks.
        header: The line of the column names in input tables, as ``--header`` gives it.
    """

    split: str | None = None
    unit_seconds: float | None = None
    columns: str | tuple[str, ...] | None = None
    sheet: str | None = None
    header: int | str | None = None


class SubmitRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A job as a researcher asks for it.

    Attributes:
        model: The absolute path of the ONNX file.
        inputs: Absolute paths or patterns. Each file is one unit unless it is split.
        rows: The path of a row index that the client made; the node copies it.
        units: For a retry, the units to keep, in ascending order.
        decoding: Makes this a generation job, whose inputs are prompts.
        masks: The path of a file with the masks that such prompts name by number.
        full_optimization: Whether the job may use onnxruntime's highest optimisation level.
        is_local: It is of ``--local``. ``resume`` then also finds a completed job whose results
            were never fetched.
        series: Set if the job is one of several that share an error bound.
        gpu: In a local network, a volunteer with this machine's GPU computes too. One volunteer
            cannot decide the units of a job without it, so only that job's rows are reused.
    """

    model: str = ""
    inputs: tuple[str, ...] = ()
    name: str = ""
    rows: str | None = None
    units: tuple[int, ...] = ()
    decoding: Decoding | None = None
    masks: str | None = None
    full_optimization: bool = True
    is_local: bool = False
    series: Series | None = None
    gpu: bool = False
    reading: Reading = Reading()
    checking: Checking = Checking()
    privacy: Privacy = Privacy()
    description: Description = Description()
    limits: JobLimits = JobLimits()
    schedule: Schedule = Schedule()
    # fmt: off
    resume: Annotated[bool, Term(
        "In ``publish``, continue an identical unfinished job instead of starting a new one. "
        "Tasks reuse earlier rows unless it is ``False``.",
    )] = False
    # fmt: on

    @classmethod
    def from_flat(cls, flat: Mapping[str, Any]) -> Self:
        """Convert and check fields that were stored or received. Raises :class:`P2pfleetError`."""
        try:
            return msgspec.convert(_nested(flat), cls)
        except msgspec.ValidationError as error:
            raise usage_error(
                f"The job cannot be published: {error}.", "See p2pfleet submit --help."
            ) from error

    def changed(self, **flat: Any) -> Self:
        """Return it with other values. Raises :class:`P2pfleetError` if they are not allowed."""
        changes = _nested(flat)
        for group in changes.keys() & _GROUPS:
            changes[group] = replace(getattr(self, group), **changes[group])
        return replace(self, **changes)

    def flat(self) -> Flat:
        """Return all fields."""
        found = asdict(self)
        for group in _GROUPS:
            found |= asdict(found.pop(group))
        return found

    def params(self) -> Flat:
        """Return the fields that differ from their defaults, as JSON values."""
        flat = self.flat()
        given = {name: flat[name] for name, field in FIELDS.items() if flat[name] != field.default}
        return dict(msgspec.to_builtins(given))

    @property
    def scale(self) -> float:
        """How many times larger than these inputs the job is that an estimate is for."""
        return 1.0 if self.series is None else self.series.scale

    @property
    def has_only_own_gpu(self) -> bool:
        """Whether it is of ``--gpu --local``."""
        return self.gpu and self.is_local

    @property
    def has_usual_bound(self) -> bool:
        """Whether its table is to have the default bound. A local one has no stranger's rows."""
        return self.checking.audit is None and self.checking.max_wrong is None and not self.is_local

    @property
    def publisher_computes(self) -> bool:
        """Whether it asks for some of the publisher's cores."""
        return bool(self.schedule.own_cores)

    def cores_here(self, usable: int, testnet: bool) -> int:
        """Return on how many of its ``usable`` cores the publisher computes the job."""
        if self.schedule.own_cores is not None:
            return min(self.schedule.own_cores, usable)
        # Volunteers cannot count the publisher's executions, so they would overdraw a budget.
        return 0 if testnet or self.limits.budget is not None else usable


_GROUPS: Final = {
    field.name: field.type
    for field in fields(SubmitRequest)
    if isinstance(field.default, msgspec.Struct)
}
_GROUP_OF: Final = {one.name: name for name, group in _GROUPS.items() for one in fields(group)}
FIELDS: Final = {
    field.name: field
    for holder in (*_GROUPS.values(), SubmitRequest)
    for field in fields(holder)
    if field.name not in _GROUPS
}
"""The fields of the flat form."""
TERMS: Final = {
    keyword: term
    for holder in (*_GROUPS.values(), SubmitRequest)
    for keyword, term in declared_terms(holder).items()
}


def _nested(flat: Mapping[str, Any]) -> dict[str, Any]:
    nested: dict[str, Any] = {}
    for name, value in flat.items():
        holder = nested.setdefault(_GROUP_OF[name], {}) if name in _GROUP_OF else nested
        holder[name] = value
    return nested


def refused_by_strict(warnings: Iterable[str]) -> P2pfleetError:
    """Return the error for warnings about the input of a strict job."""
    return P2pfleetError(
        " ".join(warnings), f"Nothing was published, because of {option('strict')}."
    )
