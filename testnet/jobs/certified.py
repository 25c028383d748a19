"""What the scripts of jobs share: a network to publish on, the job published with the command line,
and its outputs once their certificates are checked.
"""

from __future__ import annotations

import functools
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NoReturn

import click
import numpy as np
from numpy.typing import NDArray

from p2pfleet.cli.output import Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.cluster import PROGRAM, LocalNetwork

Arrays = dict[str, NDArray[Any]]
OWN_END_S = 10.0


@dataclass(frozen=True)
class Place:
    """Where a script publishes, and where its results go. Without ``network`` that is on ``nodes``
    volunteers of its own."""

    network: Path | None
    data_dir: Path | None
    nodes: int
    folder: Path


def placed(default: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Options that say where; the command gets a :class:`Place` as ``place``. Its results go to the
    folder ``default`` if nobody names another one."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @click.option(
            "--network", type=click.Path(path_type=Path, dir_okay=False, exists=True),
            metavar="FILE", help="Whose volunteers compute (default: some are started here).",
        )  # fmt: skip
        @click.option(
            "--data-dir", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
            help="The publisher's folder on that network (default: that of 'p2pfleet submit').",
        )  # fmt: skip
        @click.option(
            "--nodes", default=4, show_default=True, type=click.IntRange(2, 64),
            help="How many volunteers are started without --network.",
        )  # fmt: skip
        @click.option(
            "--output", "results", default=Path(default), show_default=True, metavar="DIR",
            type=click.Path(path_type=Path, file_okay=False),
            help="Where the results go: a new folder.",
        )  # fmt: skip
        @functools.wraps(command)
        def with_place(
            *args: Any, network: Path | None, data_dir: Path | None, nodes: int, results: Path,
            **options: Any,
        ) -> Any:  # fmt: skip
            place = Place(network, data_dir, nodes, results)
            return command(*args, place=place, **options)

        return with_place

    return decorate


@contextmanager
def _network(place: Place, output: Output) -> Iterator[Path]:
    """The network file of ``place``; volunteers that are started for it end with the block, and
    with this process however that ends."""
    interruptions = Interruptions()
    with interruptions.raised():
        if place.network is not None:
            yield place.network
            return
        with tempfile.TemporaryDirectory(prefix="p2pfleet-job-") as folder:
            local = LocalNetwork(Path(folder), output.note)
            try:
                output.note(f"starting {place.nodes} volunteers on this machine")
                local.up(place.nodes, 0, interruptions, while_we_live=True)
                yield local.network_file
            finally:
                local.down(interruptions)


def publish(output: Output, place: Place, model: Path, *terms: str) -> dict[str, Any]:
    """Publish ``model`` with every file in the folder ``units``, and wait for the ``results``; both
    lie in the place's folder. ``terms`` are further options of ``p2pfleet submit``.

    Every certificate is checked as ``p2pfleet verify`` does it. Returns the job as ``submit
    --json`` tells it.
    """
    folder, own = place.folder, place.data_dir
    if place.network is None and own is None:
        own = folder / "publisher"
    whose = () if own is None else ("--data-dir", str(own))
    inputs, results = str(folder / "units"), str(folder / "results")
    with _network(place, output) as network:
        where = ("--network", str(network), "--output", results)
        found = _document("submit", str(model), inputs, *where, *terms, *whose)
        _document("verify", results, *whose)
    job: dict[str, Any] = found["job"]
    return job


def outputs_of(place: Place, units: int) -> Iterator[Arrays]:
    """The certified outputs, in the order of the units."""
    for number in range(units):
        with np.load(
            place.folder / "results" / "outputs" / f"{number:06d}.npz", allow_pickle=False
        ) as arrays:
            yield dict(arrays)


def write_units(place: Place, units: Iterable[Arrays]) -> tuple[Place, int]:
    """Make the place's folder, with one file a unit in ``units``; how many there are.

    Refuses a folder in which something lies. The place comes back with its folder's full path.
    """
    folder = place.folder.absolute()
    number = 0
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise P2pfleetError(
                f"{folder} is not empty.", "Name a new folder, or remove it.", ExitCode.USAGE
            )
        (folder / "units").mkdir()
        for number, arrays in enumerate(units, 1):
            np.savez(folder / "units" / f"{number - 1:06d}.npz", **arrays)
    except OSError as error:
        raise P2pfleetError(
            f"{folder} cannot be used: {error.strerror or error}.", "Name another folder."
        ) from error
    return replace(place, folder=folder), number


def run(command: click.Command, arguments: Sequence[str] | None = None) -> NoReturn:
    """Run a script's command, and exit with the code that ``p2pfleet`` has for how it ended."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    output = Output("--json" in given, "--debug" in given)
    try:
        code = command.main(given, standalone_mode=False, obj=output)
    except P2pfleetError as error:
        output.error(error)
        code = error.code
    except click.ClickException as error:
        output.error(P2pfleetError(error.format_message(), "See --help.", ExitCode.USAGE))
        code = ExitCode.USAGE
    except (KeyboardInterrupt, click.Abort):
        output.error(P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED))
        code = ExitCode.INTERRUPTED
    sys.exit(int(code or 0))


def _document(command: str, *arguments: str) -> Any:
    """What a command of ``p2pfleet`` answers; it says on standard error what it is doing."""
    words = [*PROGRAM, command, *arguments, "--json"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as child:
        try:
            answer, _ = child.communicate()
        except KeyboardInterrupt:
            # Ctrl-C reached it as well, and it says what becomes of the job; a signal to this
            # process alone did not.
            with suppress(subprocess.TimeoutExpired):
                child.wait(OWN_END_S)
            child.terminate()
            raise
    code = child.returncode
    if code:
        raise P2pfleetError(
            f"'p2pfleet {command}' ended with exit code {code}.",
            "What it said stands above.",
            ExitCode(code) if code in set(ExitCode) else ExitCode.FAILED,
        )
    return json.loads(answer)
