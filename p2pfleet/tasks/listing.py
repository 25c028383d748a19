"""Find the files of a task's input: either a file for each row, or several tables."""

import glob
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from pathlib import Path

from p2pfleet.core.errors import usage_error
from p2pfleet.publishing.records.input_files import check_exists
from p2pfleet.publishing.records.own_outputs import OwnOutputs, is_result, some
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats import is_table
from p2pfleet.tables.inputs.formats.opening import FOLDER_FORMATS, table_suffix
from p2pfleet.tasks.medium import Medium
from p2pfleet.tasks.skipped_tables import UNREAD_REMEDY, check_no_log, is_settings, is_unread_table

_DIGITS = re.compile(r"([0-9]{1,18})")


def resolved(
    source: object, medium: Medium, by_column: bool = False, output: Path | None = None
) -> object:
    """Return a table's ``Path``, a :class:`Listing` of several files, or else ``source`` itself.

    Args:
        source: The task's input.
        medium: What the task reads.
        by_column: The user names a column, and so means tables.
        output: Where the task writes its results, which are no part of its input.
    """
    if isinstance(source, str | os.PathLike):
        check_exists(source)
        path = Path(os.path.expanduser(source))
        if is_table(path) and path.exists():
            return path
        source = [path]
    if not isinstance(source, list | tuple) or not source:
        return source
    if not all(isinstance(one, Path) for one in source) and not (
        by_column and names_tables(source)
    ):
        return source
    own = OwnOutputs(list(map(Path, source)), output)
    return Listing(own.given(), medium, by_column, own)


def names_tables(source: object) -> bool:
    """Whether ``source`` is a list of the names of existing tables, as ``glob.glob`` gives."""
    return (
        isinstance(source, list | tuple)
        and bool(source)
        and all(
            isinstance(one, str | Path) and has_rows(one) and os.path.isfile(one) for one in source
        )
    )


@dataclass
class Listing:
    """The files of some ``paths``, which are files, folders and patterns. It is made only once.

    Attributes:
        hold: Keeps a table as it is while it is read.
    """

    paths: Sequence[Path]
    medium: Medium
    by_column: bool
    own: OwnOutputs
    hold: Callable[[Path], AbstractContextManager[Path | InputFile]] = nullcontext
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @cached_property
    def groups(self) -> list[Path | tuple[Path, list[str]]]:
        """Each file, and each folder with the names in it. Raises :class:`P2pfleetError`."""
        found: list[Path | tuple[Path, list[str]]] = []
        for path in self.paths:
            if os.path.isdir(path):
                found.append((path, sorted(self._folder(path), key=_natural)))
            elif not os.path.lexists(path) and (matches := _matches(str(path))):
                found += self.own.without(matches)
            else:
                found.append(path)
        firsts = [one if isinstance(one, Path) else one[0] / one[1][0] for one in found]
        tables = list(filter(has_rows, firsts))
        check_no_log(one for one in found if isinstance(one, Path))
        if not tables and (unread := list(filter(is_unread_table, firsts))):
            raise usage_error(f"these tables cannot be read: {some(unread)}.", UNREAD_REMEDY)
        if tables and (others := set(firsts).difference(tables)):
            for other in sorted(others):
                check_exists(other)
                if other.name.lower().endswith(self.medium.suffixes):
                    raise usage_error(
                        f"the table {tables[0]} is given together with {other}, which is one row.",
                        f"Give only tables, or only {self.medium.plural}.",
                    )
            self.warnings.append(f"files that are no tables are skipped: {some(others)}.")
            found = [one for one in found if not isinstance(one, Path) or one not in others]
        self.notes += self.own.notes
        self.warnings += self.own.warnings
        return found

    @property
    def is_one_table(self) -> bool:
        """Whether the shell's pattern has matched only one table and its earlier results."""
        first = self.paths[0]
        return len(self.own.inputs) > len(self.paths) == 1 and is_table(first) and first.exists()

    @property
    def has_tables(self) -> bool:
        """Whether the files are tables. Otherwise each is one row."""
        return any(has_rows(path) for _, path in islice(self.files(), 1)) or self.is_one_table

    def files(self) -> Iterator[tuple[str, Path]]:
        """Yield each file's name for the results, and its path."""
        for group in self.groups:
            if isinstance(group, Path):
                yield str(group), group
                continue
            folder, names = group
            for name in names:
                yield name if len(self.paths) == 1 else str(folder / name), folder / name

    def _folder(self, folder: Path) -> list[str]:
        suffixes, names = self.medium.suffixes, list(_walk(folder))
        found = [name for name in names if name.lower().endswith(suffixes)]
        rest = [
            one
            for one in names
            if not (one.lower().endswith(suffixes) or self.own.has(folder / one))
        ]
        if (self.by_column or not found) and (tables := self._tables(folder, rest)):
            found, rest = tables, [one for one in (*found, *rest) if not has_rows(one)]
            if unread := [folder / one for one in rest if is_unread_table(one)]:
                self.warnings.append(
                    f"tables that cannot be read are skipped: {some(unread)}. {UNREAD_REMEDY}"
                )
        elif not found:
            raise usage_error(
                f"the folder {folder} has no file that this model can read.",
                f"It takes {', '.join(suffixes[:8])} files, or tables such as .csv and .parquet.",
            )
        if rest:
            self.notes.append(
                f"skipped files of other types in {folder}: {len(rest):,} ({min(rest)})"
            )
        return self.medium.select(found, self.notes)

    def _tables(self, folder: Path, names: list[str]) -> list[str]:
        """Choose the tables of one kind among the files of a folder."""
        # Excel puts "~$name" beside a workbook while it is open.
        paths = {folder / one: one for one in names if has_rows(one) and "/~$" not in f"/{one}"}
        parents = {one.parent for one in paths}
        saved = {one: _saved_shards(one) for one in parents}
        foreign = _foreign_folders(folder, parents)
        tables = self.own.without(
            one for one in paths
            if foreign.isdisjoint(one.parents) and one.name in (saved[one.parent] or [one.name])
        )  # fmt: skip
        kinds = ([one for one in tables if table_suffix(one) in kind] for kind in FOLDER_FORMATS)
        chosen = next(filter(None, kinds), tables)
        if others := set(tables).difference(chosen):
            are_settings = all(is_settings(one, chosen[0]) for one in others)
            (self.notes if are_settings else self.warnings).append(
                f"tables in another format than {paths[chosen[0]]} are skipped: {some(others)}. "
                "To read them, name each file."
            )
        check_no_log(paths)
        return [paths[one] for one in chosen]


def has_rows(name: str | Path) -> bool:
    """Whether one of several files is a table. A text file is then one row."""
    return is_table(name) and table_suffix(Path(name)) != ".txt"


def _foreign_folders(top: Path, folders: set[Path]) -> set[Path]:
    """Return those of ``folders`` and their parents below ``top`` that hold no input."""
    inner = {above for one in folders for above in (one, *one.parents)} - {top, *top.parents}
    # Spark leaves unfinished shards in "_temporary".
    return {one for one in inner if one.name == "_temporary" or is_result(one)}


def _saved_shards(folder: Path) -> set[str]:
    """Return the shards that ``Dataset.save_to_disk`` wrote. ``map`` puts its cache beside them."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        state = json.loads((folder / "state.json").read_bytes())
        names = {str(one["filename"]) for one in state["_data_files"]}
        for name in sorted(names):
            check_exists(folder / name)
        return names
    return set()


def _matches(pattern: str) -> list[Path]:
    found = [] if "\0" in pattern else glob.glob(pattern, recursive=True)
    return [Path(one) for one in sorted(found, key=_natural) if not os.path.isdir(one)]


def _walk(folder: Path) -> Iterator[str]:
    def unreadable(error: OSError) -> None:
        raise usage_error(
            f"the folder {error.filename} cannot be read: {error.strerror}.",
            "Check its permissions, or move it away.",
        )

    seen = set()
    for parent, folders, files in os.walk(folder, onerror=unreadable, followlinks=True):
        real = os.path.realpath(parent)
        if real in seen:  # a link that leads in a circle
            folders.clear()
            continue
        seen.add(real)
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        for file in files:
            if not file.startswith("."):
                yield os.path.relpath(os.path.join(parent, file), folder).replace(os.sep, "/")


def _natural(name: str) -> tuple[list[str | int], str]:
    """Sort ``scan9`` before ``scan10``."""
    return [int(part) if at % 2 else part for at, part in enumerate(_DIGITS.split(name))], name
