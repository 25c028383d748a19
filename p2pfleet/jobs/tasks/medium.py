"""Describe what a model takes. ``text``, ``pictures`` and ``sound`` each define one medium."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfleet.core.errors import option, usage_error, uses_keywords
from p2pfleet.jobs.task_options import FOR_PICTURES, FOR_SOUND, FOR_TEXT, TaskOptions


@dataclass(frozen=True, slots=True)
class Medium:
    """How one kind of item is named, which options it has, and how ``read_source`` reads it.

    Attributes:
        plural: What messages call the items.
        noun: What messages call a row of the job.
        options: The group of the options that apply only to it.
        suffixes: The files to take from a folder.
        select: Returns those of a folder's files to read, and adds a note on the others.
        in_files: A table's cell holds a file or its path, not the item itself.
        chunk: The number of items to read at a time.
        windowed: An item becomes several rows, whose reader reports the progress.
        ignores: Options of other media that are accepted and have no effect.
    """

    plural: str
    noun: str
    options: str
    suffixes: tuple[str, ...]
    select: Callable[[list[str], list[str]], list[str]] = lambda names, notes: names
    in_files: bool = True
    chunk: int = 16
    windowed: bool = False
    ignores: tuple[str, ...] = ()

    def check_options(self, model: str, task: TaskOptions, *refused: str) -> None:
        """Raise :class:`P2pfleetError` for an option of another medium, or a ``refused`` one."""
        others = {FOR_TEXT, FOR_PICTURES, FOR_SOUND} - {self.options}
        # On the command line, --window is a term of the job unless the model takes sound.
        ignored = self.ignores if uses_keywords() else (*self.ignores, "window")
        foreign = [name for name, one in task.declared().items() if one.group in others]
        for name in (*refused, *foreign):
            if name not in ignored and getattr(task, name):
                raise usage_error(f"{model} takes {self.options.lower()}.", f"Omit {option(name)}.")
