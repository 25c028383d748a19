"""Keep the files that p2pfleet has written from being read as more rows of their own input."""

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from p2pfleet.publishing.records.output_names import (
    EVIDENCE_SUFFIX,
    SUBTITLES,
    evidence_path,
    format_of,
    job_name,
)
from p2pfleet.tables.outputs.output_guard import has_record, recorded_inputs

_KEPT = re.compile(r"\.kept-\d+(?=(\.\w+)?$)")
_BESIDE = re.compile(r"(-so-far(-\d+)?|\.table|\.errors|-recordings)\.\w+$|-subtitles$")


def is_result(path: Path) -> bool:
    """Whether p2pfleet has written results to ``path``. The user may have edited them since."""
    if os.path.isdir(path):
        return job_name(path) is not None
    return os.path.exists(evidence_path(path)) or has_record(path)


@dataclass
class OwnOutputs:
    """The results of a command that has these ``inputs`` and writes ``output``.

    Attributes:
        inputs: Files, folders and patterns, as the user gave them.
        skipped: What :meth:`without` has left out as this command's own.
        warnings: Name the results of other commands that lie among the inputs.
    """

    inputs: Sequence[Path]
    output: Path | None = None
    skipped: set[Path] = field(default_factory=set)
    warnings: list[str] = field(default_factory=list)
    _folders: dict[Path, bool] = field(default_factory=dict)

    @property
    def notes(self) -> list[str]:
        """Say what was skipped."""
        return (
            [f"earlier results are not read as input: {some(self.skipped)}"] if self.skipped else []
        )

    def given(self) -> list[Path]:
        """Return the inputs without the results that the shell's pattern has matched."""
        paths = self.without(self.inputs, named=True) if len(self.inputs) > 1 else None
        return list(paths or self.inputs)

    def without(self, paths: Iterable[Path], named: bool = False) -> list[Path]:
        """Leave out this command's results, their evidence and copies.

        Those of other commands are an input if they are ``named``, or if there is no other.
        """
        rest = [one for one in paths if not self.has(one)]
        others = {one for one in rest if _may_be_result(one) and is_result(_original(one))}
        if len(others) == len(rest):
            others = {one for one in rest if _KEPT.search(one.name) or "-so-far" in one.name}
        if not 0 < len(others) < len(rest):
            return rest
        action = "read as input" if named else "skipped"
        remedy = "If that is wrong, leave them out" if named else "To read them, name each file"
        self.warnings.append(f"results of p2pfleet are {action}: {some(others)}. {remedy}.")
        return rest if named else [one for one in rest if one not in others]

    def has(self, path: Path) -> bool:
        """Whether ``path`` is evidence, or holds results of this command."""
        if path.suffix == EVIDENCE_SUFFIX:
            return True
        if found := self._is_own(path) or self._has_folder(path.parent):
            self.skipped.add(path)
        return found

    def _has_folder(self, folder: Path) -> bool:
        """Whether ``folder`` is or lies in this command's results, and is not its input."""
        if folder not in self._folders:
            self._folders[folder] = (
                folder != folder.parent
                and os.path.realpath(folder) not in self._around_inputs
                and (self._is_own(folder) or self._has_folder(folder.parent))
            )
        return self._folders[folder]

    def _is_own(self, path: Path) -> bool:
        original, output = _original(path), self.output
        if output is not None:
            owner = _BESIDE.sub("", original.name)
            is_named = original.name == output.name or (
                owner != original.name and owner in (output.name, output.stem)
            )
            if is_named and os.path.realpath(path.parent) == os.path.realpath(output.parent):
                return path != original or is_result(path) or path.name.endswith("-subtitles")
        # Without --output, each run chooses a new name.
        return (
            _may_be_result(path)
            and not self._real.isdisjoint(recorded_inputs(original))
            and is_result(original)
        )

    @cached_property
    def _real(self) -> set[str]:
        return set(map(os.path.realpath, self.inputs))

    @cached_property
    def _around_inputs(self) -> set[str]:
        """The folders that hold all inputs. A user may keep those in a results folder."""
        try:
            common = Path(os.path.commonpath(list(self._real)))
        except ValueError:  # on several drives
            return set()
        return set(map(str, (common, *common.parents)))


def some(paths: Iterable[Path | str]) -> str:
    """Name the first of ``paths`` for a message, and count the others."""
    first, *others = sorted(map(str, paths))
    return f"{first} and {len(others):,} more" if others else first


def _original(path: Path) -> Path:
    return path.parent / _KEPT.sub("", path.name) if ".kept-" in path.name else path


def _may_be_result(path: Path) -> bool:
    """Spare a million pictures the look-up."""
    return format_of(path) is not None or path.suffix[1:] in ("", *SUBTITLES)
