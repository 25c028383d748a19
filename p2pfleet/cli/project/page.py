"""``project serve`` and ``project export``: the project's public page."""

import gc
import ipaddress
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec.structs import replace

from p2pfleet.cli.options import FOLDER, located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project.reach import note_unreachable
from p2pfleet.cli.project.source import given_source, note_withheld
from p2pfleet.config.node_file import load_config
from p2pfleet.config.page import DEFAULT_PAGE_PORT, PageConfig
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.logs import log_to_stderr
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.node.signals import Interruptions
from p2pfleet.system.console import wait_for_end_of_input

_FILE = click.Path(dir_okay=False)


def _networks(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    for text in given:
        try:
            ipaddress.ip_network(text, strict=False)
        except ValueError:
            message = f"{text[:80]!r} is not an IP address or a network like 10.0.0.0/8."
            raise click.BadParameter(message) from None
    return given


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option(
    "--port", type=click.IntRange(0, 65535),
    help=f"TCP port; 0 is any free one (default: page_port, or {DEFAULT_PAGE_PORT}).",
)  # fmt: skip
@click.option(
    "--listen", metavar="ADDRESS", help="Address to listen on (default: page_listen, or all)."
)
@click.option(
    "--certificate", type=_FILE, metavar="FILE",
    help="Serve HTTPS with this PEM certificate chain (default: page_certificate).",
)  # fmt: skip
@click.option(
    "--key", type=_FILE, metavar="FILE",
    help="The certificate's private key, if it is in a file of its own (default: page_key).",
)  # fmt: skip
@click.option(
    "--proxy", "proxies", metavar="ADDRESS", multiple=True, callback=_networks,
    help="Believe X-Forwarded-For from this address or network; may be repeated (default: "
    "page_proxies, or 127.0.0.1 and ::1).",
)  # fmt: skip
@click.option("--beside-node", hidden=True)
@located
def serve(output: Output, /, place: DataDir, beside_node: str | None, **given: Any) -> None:
    """Serve the project's public page until Ctrl-C.

    It shows the purpose, public jobs, volunteers and how to join, and gives no access to the node.
    It also works while the node is stopped. 'p2pfleet run' serves it too if node.toml has
    page_port; the other defaults are keys of that file as well.
    """
    from p2pfleet.ui.public.certified import Certified
    from p2pfleet.ui.public.content import read_published
    from p2pfleet.ui.public.server import address_of, listener_for, serving

    link = read_published(place.folder).project.link
    if beside_node is None:
        page = _settings(place, given)
    else:
        page = msgspec.json.decode(beside_node, type=PageConfig)
    log_to_stderr("debug" if output.debug else "warning")
    with suppress(KeyboardInterrupt), Interruptions().raised(), ExitStack() as stack:
        if beside_node is not None:
            threading.Thread(target=_end_with_node, daemon=True).start()
        if page.acme and page.certificate is None:
            page = Certified(place.folder, page).start()
        listener = stack.enter_context(listener_for(page))
        stack.enter_context(serving(place.folder, listener, page))
        gc.freeze()
        url = address_of(listener, page)
        output.note(f"project page: listening at {url}; the link for volunteers is {link}")
        if output.as_json:
            click.echo(json.dumps({"url": url, "link": link}))
            sys.stdout.flush()
        while True:
            time.sleep(1)  # the signal may reach another thread, which would not end a longer sleep


def _end_with_node() -> None:
    wait_for_end_of_input()  # the node holds the other end, which closes even if it is killed
    os._exit(0)


def _settings(place: DataDir, given: dict[str, Any]) -> PageConfig:
    """Return the ``page_*`` keys of ``node.toml``, overridden by the options."""
    page = load_config(None, data_dir=place.folder, network=place.network).page
    changes = {"port": page.port or DEFAULT_PAGE_PORT}
    changes |= {name: value for name, value in given.items() if value not in (None, ())}
    if given["certificate"] is not None:
        changes["key"] = given["key"]
    page = msgspec.structs.replace(page, **changes)
    if page.key is not None and page.certificate is None:
        raise usage_error("--key needs --certificate.", "Give both, or neither for plain HTTP.")
    return page


@click.command("install-command", epilog=exit_codes(ExitCode.DAMAGED))
@located
def install_command(output: Output, place: DataDir) -> None:
    """Print the commands that install p2pfleet from the project, for you to pass on.

    A page without HTTPS does not show them, since anybody on the network could change their hash.
    Run this on the machine that serves the page, and again after you have upgraded it.
    """
    from p2pfleet.ui.public import command
    from p2pfleet.ui.public.content import program_of, read_published

    project = read_published(place.folder).project
    page = load_config(None, data_dir=place.folder, network=place.network).page
    if page.port is None:
        raise usage_error("This machine serves no page.", "Run this on the machine that does.")
    link = f"{page.url or project.description.page}#{project.fingerprint}"
    source = command.located(program := program_of(place.folder), link)
    given_source(str(source))
    found = command.install_commands(program, link, project.parameters.closed)
    upgrade = f'p2pfleet upgrade --source "{source}"'
    output.result(
        {"install": found, "upgrade": upgrade},
        [line for pair in (found | {"To upgrade": upgrade}).items() for line in (*pair, "")],
    )


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("target", metavar="DIR", type=FOLDER)
@click.option(
    "--url", metavar="URL",
    help="Where the files will be published, if not at the project's page.",
)  # fmt: skip
@located
def export(output: Output, place: DataDir, target: Path, url: str | None) -> None:
    """Write the project's public page into DIR, as static files for any web host.

    The page has the data folder's figures and says when it was made. Export it again after
    'p2pfleet project update', or regularly for newer figures.
    """
    from p2pfleet.ui.public.export import export_page

    target = target.expanduser().absolute()
    done = _with_figures(place, lambda: export_page(place.folder, target, url))
    if not done.figures:
        output.note("The node does not answer, so the page has no jobs and no leaderboard.")
    note_unreachable(output, place.folder, done.project)
    note_withheld(output, place.folder, done.url)
    if load_config(None, data_dir=place.folder, network=place.network).visitors:
        output.note("A static copy has no Start button; visitors need a page that a node serves.")
    files = [str(file) for file in done.files]
    output.result(
        {"files": files, "url": done.url, "link": done.link, "figures": done.figures},
        [
            *(f"wrote {file}" for file in files),
            f"Publish these files at {done.url}/. The link for volunteers is {done.link}",
        ],
    )


def _with_figures[Result](place: DataDir, work: Callable[[], Result]) -> Result:
    """Do ``work`` beside a node. If none runs, an offline one gives the stored figures."""
    import trio

    from p2pfleet.api.link import open_embedded
    from p2pfleet.local.embedded import supervise
    from p2pfleet.ui.public.export import has_figures

    def offline() -> Result:
        config = load_config(None, data_dir=place.folder, network=place.network, slots=0)
        node = open_embedded(replace(config, offline=True, visitors=False))
        if (result := supervise(node, lambda _: trio.to_thread.run_sync(work)).result) is None:
            raise KeyboardInterrupt
        return result

    if not has_figures(place.folder):
        return work()
    return with_or_without_node(place.folder, lambda _: work(), offline)
