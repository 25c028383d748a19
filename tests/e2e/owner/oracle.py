"""Record what the hosts had and what the owner was told, and name each row that she has lost."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from tests.e2e.owner.rows import Result, Table

_AT_STAKE = re.compile(r"([\d,]+) rows? (?:is|are) at stake")
_KEPT = re.compile(r"\.kept-\d+")


class Fault(NamedTuple):
    """A broken rule, and the step that has probably broken it."""

    kind: Literal["lost rows", "worse output", "wrong vector", "false report"]
    step: str
    text: str

    def __str__(self) -> str:
        return f"{self.kind} at step {self.step}: {self.text}"


def announced(stderr: str) -> list[int]:
    """Return each number of rows that a command has said to be at stake."""
    return [int(number.replace(",", "")) for number in _AT_STAKE.findall(stderr)]


class Notice(NamedTuple):
    """The owner was told that up to ``rows`` of the ``jobs`` that were open then may be lost."""

    jobs: frozenset[str]
    rows: int


@dataclass
class Oracle:
    """Is told what the stores and the tables hold, as often as possible.

    Attributes:
        had: Each result that a host has had, with the last step in which its job was open there.
        published: The jobs that a host has known, oldest first.
        collected: The results of volunteers that the publisher has had.
        own: Those that she has computed in their place.
        given_up: The results that the owner has deleted herself, while a table had their rows.
        tried: The rows that a trial may compute beside the whole task.
        saved: For each output, the rows that it or its kept copies have.
    """

    step: str = ""
    had: dict[Result, str] = field(default_factory=dict)
    published: list[str] = field(default_factory=list)
    collected: set[Result] = field(default_factory=set)
    own: set[Result] = field(default_factory=set)
    notices: list[Notice] = field(default_factory=list)
    given_up: set[Result] = field(default_factory=set)
    tried: set[int] = field(default_factory=set)
    saved: dict[str, frozenset[int]] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)

    def host_has(
        self, jobs: Iterable[str], results: Iterable[Result], active: Collection[str]
    ) -> None:
        self.published += [job for job in jobs if job not in self.published]
        for result in sorted(results):
            if result.job in active or result not in self.had:
                self.had[result] = self.step

    def tables_are(self, tables: Mapping[str, Table]) -> None:
        """Check all output files, given by name."""
        now: dict[str, frozenset[int]] = dict.fromkeys(self.saved, frozenset())
        for name, table in tables.items():
            output = _KEPT.sub("", name)
            now[output] = now.get(output, frozenset()) | table.right
            if table.wrong:
                self.found("wrong vector", f"{name} has it in the rows {sorted(table.wrong)}")
        for output, before in self.saved.items():
            if lost := before - now[output]:
                self.found(
                    "worse output", f"{output} has lost {len(lost)} of {len(before)} results"
                )
        self.saved = now

    def owner_deletes(self, jobs: Collection[str]) -> None:
        """Accept the loss of those results of ``jobs`` whose rows are in a table."""
        saved = frozenset().union(*self.saved.values())
        self.given_up |= {one for one in self.had if one.job in jobs and one.row in saved}

    def found(self, kind, text: str) -> None:
        self.faults.append(Fault(kind, self.step, text))

    def losses(self, table: Collection[int]) -> list[Fault]:
        """Return the unannounced losses, if the owner's last table has these rows.

        A result whose row was computed again is lost too: the second one only hides that.
        """
        computed = {*self.had, *self.collected, *self.own}

        def has_arrived(result: Result) -> bool:
            later = self.published[self.published.index(result.job) + 1 :]
            again = any(Result(job, result.row) in computed for job in later)
            is_only = result not in self.own and (not again or result.row in self.tried)
            return is_only and result.row in table

        lost = [one for one in self.had if not (has_arrived(one) or one in self.given_up)]
        for notice in self.notices:  # the oldest first, since its jobs end first
            covered = [one for one in lost if one.job in notice.jobs][: notice.rows]
            lost = [one for one in lost if one not in covered]

        def fate(result: Result) -> str:
            end = "were computed again" if result.row in table else "are not in the last table"
            return f"{end}, although she had collected them" if result in self.collected else end

        counts = Counter((self.had[one], fate(one)) for one in lost)
        return [
            Fault("lost rows", step, f"{rows} rows that a host had until then {end}")
            for (step, end), rows in counts.items()
        ]
