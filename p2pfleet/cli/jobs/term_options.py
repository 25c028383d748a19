"""The options of the commands that publish a job, derived from the request's terms."""

import re
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from decimal import Decimal
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.help_all import HELP_ALL, help_all_option
from p2pfleet.cli.options import stacked
from p2pfleet.cli.output import exit_codes
from p2pfleet.core.errors import ExitCode, option, suggest, usage_error
from p2pfleet.publishing.records.input_files import check_file
from p2pfleet.publishing.records.keywords import NUMBER, request_from
from p2pfleet.publishing.records.request import TERMS, SubmitRequest
from p2pfleet.publishing.records.term_groups import (
    Checking,
    Description,
    JobLimits,
    Privacy,
    Schedule,
    Term,
)
from p2pfleet.tasks.options import GROUPS, INPUT

EXIT_CODES = exit_codes(ExitCode.NO_PEERS, ExitCode.DAMAGED, ExitCode.UNKEPT)
_TOLERANCE_TEXT = re.compile(rf"(.+)={NUMBER},{NUMBER}", re.ASCII)
_PEER_TEXT = re.compile(r"12D3Koo[1-9A-HJ-NP-Za-km-z]{45}")
_MODES = {
    "--local": "Compute the job on this machine's cores. Needs no set-up. Without it, the inputs "
    "are sent to the volunteers of your network.",
    "--dry-run": "Run all checks and estimate cost and time without publishing.",
    "--detach": "Return once a host or three volunteers store the model and inputs. This machine "
    "can then go offline and fetch the results later.",
}
_FLAGS = {
    "--anew": "Compute everything again: reuse no earlier rows, and resume no unfinished job.",
    "--wait": "Wait until the job ends.",
    "--wait-for-peers": "Wait for volunteers without a time limit.",
}
_GROUPS = {
    INPUT: "to columns sheet header limit split unit_seconds",
    "Model": "precision yes",
    "Where to run": "local gpu own_cores detach dry_run upload_mbit network data_dir",
    Checking.heading: "",
    Privacy.heading: "",
    Description.heading: "name",
    JobLimits.heading: "",
    Schedule.heading: "anew no_collect wait wait_for_peers",
    "Other options": "verbose json debug help_all",
}
"""The headings of ``--help``, each with the parameters that it has besides its group's terms.

The last takes the rest.
"""
_BRIEF_TERMS = ("quorum", "own_cores", "strict", "private")
_FLAG_WIDTH = 20


def parse_tolerances(texts: Sequence[str]) -> dict[str, tuple[Decimal, Decimal]] | bool | None:
    """Convert the values of ``--tolerance`` to the keyword ``tolerance``."""
    found = {}
    for text in filter(None, texts):
        match = _TOLERANCE_TEXT.fullmatch(text)
        if match is None:
            raise usage_error(
                f"{text[:80]!r} is not a valid tolerance.",
                "Write NAME=ABS,REL as in --tolerance y=1e-6,1e-4, or --tolerance alone.",
            )
        if match[1] in found:
            raise usage_error("--tolerance names an output twice.", "Name each output once.")
        found[match[1]] = Decimal(match[2]), Decimal(match[3])
    return found or (True if texts else None)


def parse_volunteers(text: str) -> list[str]:
    """Read peer ids that are separated by commas, or a file with one per line and # comments."""
    named = [part.strip() for part in text.split(",")]
    if not all(map(_PEER_TEXT.fullmatch, named)):
        path = Path(text)
        check_file(path, "the list of volunteers")
        try:
            lines = path.read_text("utf-8").splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise usage_error(
                f"the list of volunteers {path} cannot be read: {error}.",
                "Write one peer id per line.",
            ) from error
        named = [part for line in lines if (part := line.partition("#")[0].strip())]
    for part in named:
        if not _PEER_TEXT.fullmatch(part):
            raise usage_error(
                f"--volunteers contains {part[:80]!r}, which is not a peer id.",
                suggest("Write them as `{}` shows them.", "peers"),
            )
    if not named:
        raise usage_error(
            "--volunteers is empty.", "List at least as many volunteers as the quorum."
        )
    return named


def request_of(options: dict[str, Any], anew: bool, detach: bool, is_task: bool) -> SubmitRequest:
    """Turn the options of a command into a request without files."""
    terms = {word: options.pop(word, None) for word in TERMS}
    terms["resume"] = not anew
    terms["tolerance"] = parse_tolerances(terms["tolerance"])
    if terms["volunteers"] is not None:
        terms["volunteers"] = parse_volunteers(terms["volunteers"])
    if detach and terms["own_cores"] is None:
        terms["own_cores"] = 0  # results computed here would be lost with this machine
    return request_from(terms, **options, weighted=is_task and not detach)


# These two have a text syntax of their own.
_TEXT_FORMS: dict[str, dict[str, Any]] = {
    "tolerance": {
        "metavar": "[NAME=ABS,REL]",
        "multiple": True,
        "help": "Allow the float output NAME to differ by ABS + REL x its largest element, e.g. "
        "y=1e-6,1e-4 (float32 default: 1e-5,1e-4). Repeatable. Without a value: the default.",
    },
    "volunteers": {
        "metavar": "FILE|PEER,...",
        "help": "With --private: give keys only to these peer ids, or those in a file (one per "
        "line).",
    },
}


class _NumberOrWord(click.IntRange):
    """A whole number within the range of a term, or one of its choices."""

    def __init__(self, term: Term) -> None:
        super().__init__(int(term.low or 0), int(term.high or 0))
        self._words = term.choices
        self.name = f"number or {' or '.join(map(repr, term.choices))}"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if value in self._words else super().convert(value, param, ctx)


def term_option[Command: Callable[..., Any]](
    keyword: str, flag: str = "", **settings: Any
) -> Callable[[Command], Command]:
    """Return the option for one of ``TERMS``; ``settings`` override those of ``click.option``."""
    term = TERMS[keyword]
    usual = {
        "help": term.help.format_map({word: option(word) for word in TERMS}),
        "metavar": term.metavar,
    } | _TEXT_FORMS.get(keyword, {})
    if term.type is bool:
        usual["is_flag"] = True
    elif term.choices and term.low is not None:
        usual["type"] = _NumberOrWord(term)
    elif term.choices:
        usual["type"] = click.Choice(term.choices)
    elif term.low is not None:
        kind: Any = click.IntRange if term.type is int else click.FloatRange
        usual["type"] = kind(term.low, term.high, term.above, term.below)
        usual["metavar"] = term.metavar or ("N" if term.type is int else "NUMBER")
    if term.default:
        usual |= {"default": term.default, "show_default": True}
    settings = usual | settings
    return click.option(flag or option(keyword), keyword, **settings)


def table_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options that say how to read a table."""
    sheet = "The sheet of an Excel workbook, if several have data."
    header = "The line of a table's column names (default: guessed). 1-2 also skips line 2."
    command = click.option("--header", metavar="LINE|none", help=header)(command)
    return click.option("--sheet", metavar="NAME", help=sheet)(command)


def job_options[Command: Callable[..., Any]](
    brief: bool = False, has_window: bool = False
) -> Callable[[Command], Command]:
    """Add the shared options to a command. With ``brief``, ``--help`` leaves out most terms.

    If the command ``has_window`` among its own options, that term is called ``--reveal-window``.
    """
    flags = {"window_s": "--reveal-window"} if has_window else {}
    name = "Display name of the job (default: the model's file name)."
    line = "For --dry-run: your upload in Mbit/s (default: measured in earlier jobs, or else 20)."
    options = [
        *(click.option(flag, is_flag=True, help=text) for flag, text in _MODES.items()),
        click.option("--upload-mbit", type=click.FloatRange(0.001, 10**6), metavar="N", help=line),
        click.option("--name", help=name, hidden=brief),
        *(
            term_option(word, flags.get(word, ""), hidden=brief and word not in _BRIEF_TERMS)
            for word in TERMS
            if word != "resume"
        ),
        *(click.option(f, is_flag=True, help=text, hidden=brief) for f, text in _FLAGS.items()),
    ]
    if brief:
        text = "Also show the job's limits, audits, scheduling and other options, and exit."
        options.append(help_all_option(text))
    return stacked(*options)


class PublishingCommand(click.Command):
    """A command that lists its options in groups. ``groups`` has those of a task's own options."""

    groups: Mapping[str, str] = {}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        shared = {name: title for title, names in _GROUPS.items() for name in names.split()}
        terms = {word: term.heading for word, term in TERMS.items() if word not in shared}
        titles = {**self.groups, **shared, **terms}
        options = {str(x.name): x for x in self.get_params(ctx) if isinstance(x, click.Option)}
        sections: dict[str, list[tuple[str, str]]] = {title: [] for title in (*GROUPS, *_GROUPS)}
        for name in filter(options.get, titles | options):
            shown = copy(options[name])
            shown.hidden = shown.hidden and HELP_ALL not in ctx.meta
            if record := shown.get_help_record(ctx):
                row = record[0].ljust(_FLAG_WIDTH), record[1]
                sections[titles.get(name, "Other options")].append(row)
        for title in filter(sections.get, sections):
            with formatter.section(title):
                formatter.write_dl(sections[title], col_max=_FLAG_WIDTH)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Give ``--tolerance`` a value only if the next word looks like NAME=ABS,REL."""
        words = list(args)
        end = words.index("--") if "--" in words else len(words)
        for index, (word, following) in enumerate(zip(args[:end], [*args[1:], ""], strict=False)):
            if word == "--tolerance" and not _TOLERANCE_TEXT.fullmatch(following):
                words[index] = "--tolerance="
        return super().parse_args(ctx, words)
