"""Command-line entry point: the command table and the mapping from errors to exit codes.

Command modules are imported on demand and import heavy dependencies lazily, so that ``p2pfleet
status`` starts quickly.
"""

import gc
import importlib
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NoReturn

import click

from p2pfleet import system
from p2pfleet.cli.help_all import HELP_ALL, help_all_option
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.core.errors import WHERE_TO_REPORT, ExitCode, P2pfleetError, usage_error
from p2pfleet.durable_file import remedy_for
from p2pfleet.installation.build import described
from p2pfleet.system.console import arguments, escape_unprintable_output
from p2pfleet.system.files import ensure_home

# By who uses them, in the order of the help: "module:command" -> first sentence of its help. The
# sentence is repeated here so that --help imports no command; a test compares the two.
_GROUPS = {
    "Volunteer": {
        "project.join:join": "Help the project at LINK with this machine.",
        "project.several:leave": (
            "Stop helping the project NAME, and delete its models and data from this machine."
        ),
        "node.run:run": "Run a node until SIGINT or SIGTERM.",
        "node.service:service": "Run the node in the background, from boot or login.",
        "node.control:status": "Show what the running node is doing, or why it is idle.",
        "ui:ui": "Open a dashboard of this node in the browser.",
        "node.control:pause": "Stop computing immediately; the node stays on the network.",
        "node.control:finish": "Finish the running units, then stop computing.",
        "node.control:resume": "Resume computing, subject to the energy policy.",
        "node.work.commands:work": (
            "Show or change which publishers and subjects the running node works for."
        ),
        "node.devices:devices": (
            "Let a phone or a car's screen compute for this node, in its browser."
        ),
        "node.machines:machines": "Show the status of all your machines in one table.",
        "jobs.credit:credit": (
            "Show the credit this node has earned and owes, by publisher and job."
        ),
        "node.energy:energy": "Show this node's energy use by day, job and unit.",
        "node.policy:policy": (
            "Preview and change the energy policy, which decides when this machine computes."
        ),
        "node.telemetry:telemetry": "Set up a car, and watch what its sources report.",
        "node.privacy:privacy": (
            "Show what leaves this machine, to whom, why, and how to turn it off."
        ),
        "node.agreement:agreement": (
            "Show the volunteer agreement and whether it has been accepted."
        ),
        "doctor.command:doctor": (
            "Check that this machine can volunteer, and suggest a fix for each problem."
        ),
        "manual:manual": "Show a page of the manual, or list its pages.",
        "installation.upgrade:upgrade": "Install a newer p2pfleet, and restart the node with it.",
        "installation.uninstall:uninstall": (
            "Stop the node, and remove the service, the launcher and the program."
        ),
        "profile:profile": ("Show or change what this machine is, such as a computer or a car."),
        "node.init:init": "Set up a data folder: identity, network and configuration.",
        "node.config_check:config": "Check a node's configuration.",
        "identity.commands:identity": "Show, export, import or renew the node's identity key.",
    },
    "Publish": {
        "dev.demo:demo": (
            "Watch cars and laptops read 1797 handwritten digits on a local network."
        ),
        "tasks.commands:embed": "Compute a vector for each text, picture or sound in INPUTS.",
        "tasks.commands:classify": "Label each picture, text or sound in INPUTS.",
        "tasks.commands:train": "Make a classifier from the labelled texts or pictures in INPUTS.",
        "tasks.commands:entities": "Find the names of people, places and the like in INPUTS.",
        "tasks.commands:transcribe": "Write down the speech in INPUTS.",
        "tasks.commands:rerank": "Score each pair of a query and a passage in INPUTS.",
        "tasks.commands:generate": "Answer each prompt in INPUTS with a language model.",
        "jobs.submit:submit": "Publish a job that runs MODEL on each of INPUTS.",
        "convert:convert": "Convert MODEL to ONNX, and check it against its own library.",
        "jobs.job:job": "Inspect and manage jobs.",
        "tasks.cache:cache": "List or delete the cached results of --local and Client.local.",
        "jobs.verify:verify": (
            "Check RESULTS against the evidence that their publisher signed, offline."
        ),
        "project.reputation:reputation": (
            "Show each peer's reputation from this node's own jobs, or the history of PEER."
        ),
    },
    "Run a project": {
        "project.commands:project": (
            "Create, describe or publish a project that volunteers join by a link."
        ),
        "network.commands:network": "Create, inspect, administer or join a network.",
        "node.control:peers": "List connected or banned peers.",
    },
    "Develop": {
        "dev.unit:unit": "Inspect and debug single work units of a job.",
        "dev.testnet:testnet": "Run a test network of real nodes on this machine.",
        "dev.sim:sim": "Run a scenario in the deterministic simulator.",
    },
}
_COMMANDS = {place.split(":")[1]: place for group in _GROUPS.values() for place in group}
_COMMON = {
    "join", "status", "ui", "pause", "resume", "doctor", "manual",
    "demo", "embed", "classify", "transcribe", "generate", "job", "project",
}  # fmt: skip
"""The commands that ``--help`` lists."""
_MEANT = {
    "start": ("run", "service start"),
    "stop": ("pause", "service stop"),
    "update": ("upgrade", "project update"),
    "help": ("--help",),
    "version": ("--version",),
}
"""Words whose likeliest meaning is not a subcommand of that name."""
_SEE_ALL = "'p2pfleet --help-all' lists all commands"


class Commands(click.Group):
    """Imports a command when it is asked for, and turns whatever it raises into an exit code."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return super().get_command(ctx, cmd_name)
        module, name = _COMMANDS[cmd_name].split(":")
        command = getattr(importlib.import_module(f"p2pfleet.cli.{module}"), name)
        assert isinstance(command, click.Command)
        for _, inner in _subcommands(command, name):  # click would cut the sentence to one line
            inner.short_help = inner.get_short_help_str(sys.maxsize)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest a name for a mistyped one. click knows only commands that were added to it."""
        name = args[0]
        if ctx.resilient_parsing or name.startswith("-") or self.get_command(ctx, name):
            return super().resolve_command(ctx, args)
        meant = " or ".join(map(repr, self._meant(ctx, name.lower())))
        guess = f"Did you mean {meant}? " if meant else ""
        raise usage_error(f"no such command {name[:80]!r}.", f"{guess}{_SEE_ALL}.")

    def _meant(self, ctx: click.Context, word: str) -> Sequence[str]:
        if word in _COMMANDS:
            return [word]
        paths = (
            path
            for name in _COMMANDS
            for path, _ in _subcommands(self.get_command(ctx, name), name)
        )
        return (
            _MEANT.get(word)
            or [path for path in paths if path.endswith(f" {word}")]
            or get_close_matches(word, _COMMANDS, n=1, cutoff=0.7)
        )

    def _context_of(self, words: Sequence[str]) -> click.Context:
        """Return a context for the command that the first of ``words`` name."""
        context = click.Context(self, info_name="p2pfleet")
        for word in words:
            group = context.command
            if not (isinstance(group, click.Group) and (inner := group.get_command(context, word))):
                break
            context = click.Context(inner, context, word)
        return context

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        shown = _COMMANDS if HELP_ALL in ctx.meta else _COMMON
        width = max(map(len, shown))
        for title, group in _GROUPS.items():
            named = ((place.split(":")[1], says) for place, says in group.items())
            if rows := [(name.ljust(width), says) for name, says in named if name in shown]:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if HELP_ALL in ctx.meta:
            super().format_epilog(ctx, formatter)
        else:
            formatter.write_paragraph()
            formatter.write_text(f"{_SEE_ALL}, such as run, leave, uninstall, verify and cache.")

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        windows_expand_args: bool = True,
        **extra: Any,
    ) -> NoReturn:
        """Run the command line ``args`` and exit with its code; no exception gets through."""
        given = list(arguments() if args is None else args)
        # A mistake on the command line may keep click from ever reading these two.
        options = given[: given.index("--")] if "--" in given else given
        output = Output("--json" in options, "--debug" in options)
        extra.setdefault("obj", output)
        try:
            code = super().main(
                given, prog_name or "p2pfleet", complete_var, standalone_mode=False, **extra
            )
            sys.stdout.flush()
        except BrokenPipeError:
            # Whoever read our output has left; nothing may be written there at exit either.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            code = ExitCode.FAILED
        except BaseException as error:
            if isinstance(error, click.UsageError) and error.ctx is None:  # as from click's parser
                error.ctx = self._context_of(given)
            code = _explain(error, output)
        sys.exit(int(code or 0))


def _subcommands(command: click.Command | None, path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield the visible commands at any depth below the one at ``path``, with their paths."""
    for name, inner in command.commands.items() if isinstance(command, click.Group) else ():
        if not inner.hidden:
            yield f"{path} {name}", inner
            yield from _subcommands(inner, f"{path} {name}")


def _explain(error: BaseException, output: Output) -> int:
    leaves = [_refusal(leaf) or leaf for leaf in _leaves(error)]
    for leaf in leaves:
        if not isinstance(leaf, (P2pfleetError, click.ClickException, click.Abort)) and isinstance(
            leaf, Exception
        ):
            return _report_bug(leaf, error, output)
    if any(isinstance(leaf, (KeyboardInterrupt, click.Abort)) for leaf in leaves):
        output.error(P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED))
        return ExitCode.INTERRUPTED
    for leaf in leaves:
        if isinstance(leaf, P2pfleetError):
            if leaf.code == ExitCode.NO_NODE and output.place is not None:
                from p2pfleet.service.installed import correct_start_advice

                correct_start_advice(leaf, output.place)
            output.error(leaf)
            return leaf.code
        if isinstance(leaf, click.ClickException):
            output.error(_usage_error(leaf))
            return ExitCode.USAGE
        if isinstance(leaf, SystemExit):
            return leaf.code if isinstance(leaf.code, int) else ExitCode.FAILED
    return _report_bug(error, error, output)


def _refusal(error: BaseException) -> P2pfleetError | None:
    """Explain an error with which the system refused a file, since that is no bug of ours."""
    if not isinstance(error, OSError):
        return None
    if isinstance(error, FileNotFoundError) and "No usable temporary directory" in str(error):
        return P2pfleetError(
            "there is no temporary folder that can be written to.",
            "Name one in TMPDIR. In a read-only container, add: --tmpfs /tmp",
        )
    if isinstance(error.filename, str | Path) and (
        remedy := remedy_for(error, Path(error.filename))
    ):
        return P2pfleetError(f"{error.filename} cannot be used: {error.strerror}.", remedy)
    return None


def _leaves(error: BaseException) -> list[BaseException]:
    """What really happened: nurseries wrap it into groups, one around the other."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]


def _usage_error(error: click.ClickException) -> P2pfleetError:
    context = getattr(error, "ctx", None)
    command = context.command_path if context is not None else "p2pfleet"
    text = error.format_message().strip()
    if type(error).__name__ == "NoArgsIsHelpError":
        if context is not None:
            click.echo(context.get_help(), err=True)
        text = "a command is missing."
    text = text if text.endswith((".", "?")) else f"{text}."
    return usage_error(text[:1].lower() + text[1:], f"See '{command} --help'.")


def _report_bug(leaf: BaseException, error: BaseException, output: Output) -> int:
    advice = f"Run again with --debug and report it. {WHERE_TO_REPORT}"
    logs = sys.modules.get("p2pfleet.node.logs")  # not imported here: that may be what failed
    if output.debug:
        traceback.print_exception(error)
        advice = f"Report it with the traceback above. {WHERE_TO_REPORT}"
    elif logs and (place := logs.log_bug(error)):  # a node's fault may not happen a second time
        advice = f"Report it with the traceback {place}. {WHERE_TO_REPORT}"
    output.debug = False  # what follows is no error of its own
    output.error(
        P2pfleetError(f"Internal error: {type(leaf).__name__}: {str(leaf)[:300]}.", advice)
    )
    return ExitCode.FAILED


def _show_version(context: click.Context, _: click.Parameter, asked: bool) -> None:
    if asked and not context.resilient_parsing:
        click.echo(f"p2pfleet, version {described()}")
        context.exit()


@click.group(
    cls=Commands,
    epilog=exit_codes(*ExitCode),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_show_version,
    help="Show the version and the build id, and exit.",
)  # fmt: skip
@help_all_option("Show all commands and the exit codes, and exit.")
def cli() -> None:
    """Peer-to-peer volunteer computing for ONNX models.

    Volunteers run nodes. Researchers publish jobs: an ONNX model, its inputs, and the number of
    volunteers that must agree on each result. Start with 'p2pfleet demo' or 'p2pfleet join'.
    """


def main() -> NoReturn:
    """What the ``p2pfleet`` script calls."""
    # Imports and frames make thousands of objects that need no collector. A program that uses
    # p2pfleet as a library keeps its own settings.
    gc.set_threshold(10_000, 4, 8)
    system.owns_process = True
    # Otherwise numpy's idle threads spin for a tenth of a second each when it is imported.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
    escape_unprintable_output()
    ensure_home()
    try:
        cli.main()
    except SystemExit as end:
        embedded = sys.modules.get("p2pfleet.local.embedded")
        if embedded is not None and embedded.wrecks:
            # A node did not close in time; neither might its threads, nor the interpreter quietly.
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(end.code if isinstance(end.code, int) else ExitCode.FAILED)
        gc.freeze()  # the interpreter would walk every object several times before it exits
        raise


if __name__ == "__main__":
    main()
