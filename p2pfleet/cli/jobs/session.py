"""Run a command over a client link: to the running node, or to one embedded in the command."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from p2pfleet.cli.node.agreement import tell_address
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.logs import log_to_file
from p2pfleet.node.signals import Interruptions

if TYPE_CHECKING:
    from p2pfleet.api.link import EmbeddedLink, Link
    from p2pfleet.cli.embedded import OnInterrupt

Result = TypeVar("Result")


class Stopped(P2pfleetError):
    """A signal or a stop request ended the embedded node before the command was done."""


def with_running_node(
    folder: Path, body: Callable[[Link], Awaitable[Result]], on_interrupt: OnInterrupt | None = None
) -> Result:
    """Run ``body`` against the node in ``folder``. Raises KeyboardInterrupt on a signal."""
    from p2pfleet.api.link import SocketLink
    from p2pfleet.cli.embedded import supervise

    ended = supervise(nullcontext(SocketLink(folder)), body, on_interrupt=on_interrupt)
    if ended.result is None:
        raise KeyboardInterrupt
    return ended.result


def with_embedded_node(
    output: Output,
    place: DataDir,
    body: Callable[[EmbeddedLink], Awaitable[Result]],
    advice: str,
    log: str = "submit.log",
    on_interrupt: OnInterrupt | None = None,
) -> Result:
    """Run ``body`` against a publisher in this process. Raises :class:`Stopped` with ``advice``."""
    from p2pfleet.api.link import open_embedded, publisher_config
    from p2pfleet.cli.embedded import supervise

    config = publisher_config(place)
    tell_address(output, config)
    log_to_file(config.data_dir / log, "debug" if output.debug else config.log_level)
    with suppress(KeyboardInterrupt), Interruptions().raised():
        make_identity(output, config.data_dir, config.network)
        ended = supervise(
            open_embedded(config),
            body,
            stop_note=lambda: output.note("stopping (press Ctrl-C again to force)"),
            on_interrupt=on_interrupt,
        )
        if ended.result is not None:
            return ended.result
        if not ended.interrupted:
            raise Stopped("the node was told to stop.", advice, ExitCode.FAILED)
    raise Stopped("interrupted.", advice, ExitCode.INTERRUPTED)
