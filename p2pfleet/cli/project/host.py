"""``project host``: set this machine up as a project's host."""

import getpass
import re
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node.service import dialogue
from p2pfleet.cli.options import data_dir_option, with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.cli.project.source import given_source, source_option
from p2pfleet.cli.project.visitors import visitors_costs, visitors_setting
from p2pfleet.config.node_file import DATA_DIR_VARIABLE, NodeConfig, load_config
from p2pfleet.config.page import DEFAULT_PAGE_PORT, DIRECTORY, PageConfig
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import Host
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import Project, read_project
from p2pfleet.node.project.description.source import named_source
from p2pfleet.node.project.owner.host_texts import (
    COPY,
    KEY_MAX,
    HostKey,
    Token,
    read_key,
    read_token,
)
from p2pfleet.node.project.owner.hosts import is_certifiable, name_of, needs_proxy
from p2pfleet.node.project.web import host_folder
from p2pfleet.node.project.web.health import HEALTH_PATH
from p2pfleet.node.project.web.tls_certificate import (
    HTTP_PORT,
    LETS_ENCRYPT,
    LETS_ENCRYPT_TERMS,
    Renewal,
    moment,
)
from p2pfleet.service import systemd
from p2pfleet.service.systemd_unit import STATE_FOLDER
from p2pfleet.system import listen
from p2pfleet.system.processes import is_root

START_S, CERTIFICATE_S = 90.0, 180.0
_PORT = click.IntRange(1, 65535)
_UNCHANGED = "Nothing was changed."


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("token", nargs=-1)
@click.option(
    "--behind-proxy/--no-proxy", default=None,
    help="Serve plain HTTP on 127.0.0.1 for a web server of yours, and get no certificate.",
)  # fmt: skip
@click.option(
    "--accept-terms", is_flag=True,
    help="Accept the certificate authority's terms without a prompt (Let's Encrypt: "
    f"{LETS_ENCRYPT_TERMS}).",
)  # fmt: skip
@click.option(
    "--acme-directory", metavar="URL",
    help="The ACME directory of the certificate authority (default: Let's Encrypt).",
)  # fmt: skip
@click.option(
    "--visitors/--no-visitors", default=None,
    help="Let anybody compute in a browser, from the page (default: on, unless the project is "
    "closed).",
)  # fmt: skip
@click.option(
    "--disk-mb", type=click.IntRange(64, 2**30),
    help="The disk quota in MiB (default: three quarters of the free disk).",
)  # fmt: skip
@click.option(
    "--page-port", type=_PORT,
    help=f"With --behind-proxy, the port for the proxy (default: {DEFAULT_PAGE_PORT}).",
)  # fmt: skip
@click.option(
    "--bulk-port", type=_PORT,
    help="The TCP port for models and tensors (default: the one after the node's).",
)  # fmt: skip
@source_option
@click.option("--no-service", is_flag=True, help="Install no service; you start 'p2pfleet run'.")
@data_dir_option(
    f"The host's data folder (default: {DATA_DIR_VARIABLE}; else {STATE_FOLDER} for root's "
    "service, or the platform's data folder)."
)
@with_output
def host(
    output: Output,
    /,
    token: tuple[str, ...],
    behind_proxy: bool | None,
    accept_terms: bool,
    acme_directory: str | None,
    visitors: bool | None,
    source: str | None,
    no_service: bool,
    data_dir: Path | None,
    **numbers: int | None,
) -> None:
    """Make this server a project's host, and start it as a service.

    'p2pfleet project new --add-host' and 'project update --add-host' print this command with its
    TOKEN, which is public, and the host's secret key. The command asks for that key, or reads it
    from standard input.

    Repeat the command, with or without TOKEN, after a failure or to change an option.
    Whatever is not given stays as it is.
    """
    serviced = not no_service and systemd.has_systemd()
    place = DataDir(data_dir, None)
    folder = systemd.host_folder(place, serviced)
    output.place = DataDir(folder, None)
    given, source = read_token("".join(token)) if token else None, given_source(source)
    before, me = host_folder.host_config(folder), host_folder.host_peer(folder)
    _refuse_other_identity(folder, before, me, given)
    project, this = host_folder.listed_host(folder, given or _stored(folder, me))
    moved = before is None or before.page.url != this.page or me != this.peer

    settings = host_folder.place_settings(project, this) if moved else {}
    if behind_proxy is None:
        behind_proxy = before is not None and not before.page.acme and not acme_directory
    known = "" if before is None else before.page.acme
    directory = _directory(this, behind_proxy, acme_directory, known, numbers["page_port"])
    settings |= _changed_settings(folder, before, project, this, directory, visitors)
    settings |= {key: value for key, value in numbers.items() if value is not None}
    running = ControlClient(folder).alive()
    if serviced:
        systemd.check_host(folder)
    _check_ports(settings, before, running)
    if directory and directory != known:
        _settle_terms(output, directory, accept_terms)
    key = None if me == this.peer else _ask_key(this)

    host_folder.write_host(folder, project, this, key, settings)
    if source is not None:
        named_source(folder).save(source)
    _start(
        output, folder, project, this, bool(directory), "visitors" in settings, serviced, running
    )


def _refuse_other_identity(
    folder: Path, before: NodeConfig | None, me: PeerId | None, given: Token | None
) -> None:
    """A key in a folder that is no host's must be the token's, left by an interrupted set-up."""
    if before is None and me is not None and (given is None or me != given.peer):
        raise usage_error(f"{folder} holds another identity.", "Choose another --data-dir.")


def _changed_settings(
    folder: Path, before: NodeConfig | None, project: Project, this: Host, directory: str | None,
    visitors: bool | None,
) -> dict[str, Any]:  # fmt: skip
    """Return the defaults for a new host, and for an existing one only what was asked for."""
    settings: dict[str, Any] = {}
    if before is None or (directory or "") != before.page.acme:
        settings |= host_folder.page_settings(this, directory)
    if before is None or visitors is not None:
        settings |= visitors_setting(visitors, project.parameters.closed)
    if before is None:
        settings["disk_mb"] = host_folder.disk_quota_mb(folder)
    return settings


def _start(
    output: Output, folder: Path, project: Project, this: Host, certified: bool,
    set_visitors: bool, serviced: bool, running: bool,
) -> None:  # fmt: skip
    """Start or restart the host that ``folder`` now has, wait for its page, and report."""
    from p2pfleet.node.renewal import NEXT_FILE

    config = load_config(None, data_dir=folder)
    renewal = Renewal(folder, config.page) if certified else None
    if renewal is not None:
        renewal.hurry()
    host_folder.hand_over(folder)
    if config.visitors and set_visitors:
        again = f"p2pfleet project host --no-visitors{folder_option(folder)}"
        output.note(f"{visitors_costs(config)} To turn that off: {again}")

    unit: dict[str, Any] | None = None
    if serviced:
        unit, _ = systemd.install_unit(DataDir(folder, None), None, False, dialogue(output))
    elif running:
        folders.apply_projects(folder)
    if started := serviced or running:
        client, waiting = ControlClient(folder), folder / NEXT_FILE
        _await(output, "node", lambda: not waiting.exists() and client.alive(), unit)
        if renewal is None or _await_certificate(output, renewal):
            _await(output, "page", lambda: _listens(config.page), unit)
    link = f"{this.page}#{project.fingerprint}"
    _report(output, config, this, link, renewal, unit, started)


def _stored(folder: Path, me: PeerId | None) -> Token:
    """Return what a repetition without a token works on."""
    project = read_project(folder)
    if project is None or me is None:
        raise usage_error(f"{folder} is not a host's folder, so the command needs its TOKEN.", COPY)
    return Token(project, me)


def _directory(
    this: Host, behind_proxy: bool, wanted: str | None, known: str, page_port: int | None
) -> str | None:
    """Return the authority's directory; ``None`` behind a proxy. Raises :class:`P2pfleetError`."""
    if behind_proxy:
        if wanted:
            raise usage_error("Behind a proxy, the host gets no certificate.", "Omit one option.")
        return None
    if page_port is not None:
        raise usage_error("--page-port needs --behind-proxy.", "A host's HTTPS is at port 443.")
    if wanted is not None and not re.match(DIRECTORY, wanted):
        raise usage_error(
            f"--acme-directory {wanted[:120]!r} is not an https URL.",
            f"Give one like {LETS_ENCRYPT}",
        )
    directory = wanted or known or LETS_ENCRYPT
    if needs_proxy(this.page):
        raise usage_error(
            f"A host serves HTTPS itself only at port 443 and without a path, not at {this.page}.",
            "Give --behind-proxy.",
        )
    if directory == LETS_ENCRYPT and not is_certifiable(name_of(this.page)):
        raise usage_error(
            f"Let's Encrypt cannot certify {name_of(this.page)}: it is no public name or address.",
            "Give --behind-proxy, or your own authority with --acme-directory.",
        )
    return directory


def _ports(settings: dict[str, Any]) -> dict[int, str]:
    """Return the ports that these keys of ``node.toml`` open, each with advice if it is taken."""
    from p2pfleet.ui.public.certified import PORT_ADVICE

    node = int(settings["listen"][0].rpartition("/")[2])
    found = {
        node: "Stop the program that has it. Or, on the owner's machine, run 'p2pfleet project "
        "update --add-host NAME --add-host-port PORT'.",
        settings["bulk_port"]: "Choose another one with --bulk-port.",
    }
    if settings["page_acme"]:
        return found | dict.fromkeys((HTTP_PORT, settings["page_port"]), PORT_ADVICE)
    return found | {settings["page_port"] or 0: "Choose another one with --page-port."}


def _check_ports(settings: dict[str, Any], before: NodeConfig | None, running: bool) -> None:
    """Raise :class:`P2pfleetError` if the node could not open a port after a change."""
    old: dict[str, Any] = {}
    if before is not None:
        old = {"listen": before.listen, "bulk_port": before.bulk_port}
        old |= {"page_port": before.page.port, "page_acme": before.page.acme}
    for port, advice in _ports(old | settings).items():
        if not (running and old and port in _ports(old)):
            listen("The host", None, port, f"{_UNCHANGED} {advice}").close()


def _settle_terms(output: Output, directory: str, accepted: bool) -> None:
    """Show where the authority's terms are, and raise unless the owner accepts them."""
    who, terms = "Let's Encrypt", LETS_ENCRYPT_TERMS
    if directory != LETS_ENCRYPT:
        from p2pfleet.adapters.certificate_authority import AuthorityError, terms_of

        try:
            who, terms = directory, terms_of(directory) or "none are published"
        except AuthorityError as error:
            raise P2pfleetError(
                f"The authority at {directory} cannot be used: {error}.",
                f"{_UNCHANGED} Check --acme-directory, and that this machine trusts its "
                "certificate.",
            ) from error
    output.note(f"The host gets and renews its certificate from {who}. Its terms: {terms[:300]}")
    if accepted:
        return
    if not can_ask(output):
        raise usage_error(
            "There is no terminal to ask whether you accept the authority's terms.",
            f"{_UNCHANGED} To accept them, repeat the command with --accept-terms.",
        )
    if not click.confirm("Do you accept these terms?", default=False, err=True):
        raise P2pfleetError(
            "You did not accept the terms.",
            f"{_UNCHANGED} With --behind-proxy, a web server of yours provides the certificate.",
        )


def _ask_key(this: Host) -> HostKey:
    try:
        if sys.stdin.isatty():
            text = getpass.getpass("Paste the host's key (it is not shown): ")
        else:
            text = sys.stdin.read(4 * KEY_MAX)
    except EOFError, UnicodeError:
        text = ""
    return read_key(text, this.peer)


def _listens(page: PageConfig) -> bool:
    address = "127.0.0.1" if page.listen in (None, "::", "0.0.0.0") else page.listen  # noqa: S104
    with suppress(OSError), socket.create_connection((address, page.port or 0), timeout=5):
        return True
    return False


def _await(output: Output, what: str, up: Callable[[], bool], unit: dict[str, Any] | None) -> None:
    """Wait until the node or its page is ``up``. Raises :class:`P2pfleetError`."""
    deadline = time.monotonic() + START_S
    with output.while_busy(lambda: f"waiting for the {what} to start"):
        while not up():
            if time.monotonic() > deadline:
                log = (
                    "the output of 'p2pfleet run'"
                    if unit is None
                    else systemd.journal(unit["system"])
                )
                raise P2pfleetError(
                    f"The host is set up, but its {what} has not started in {START_S:.0f} s.",
                    f"For the reason, see: {log}",
                )
            time.sleep(0.2)


def _await_certificate(output: Output, renewal: Renewal) -> bool:
    """Wait for a certificate that is not due, or for a failure. Return whether there is any."""
    deadline = time.monotonic() + CERTIFICATE_S
    with output.while_busy(lambda: f"waiting for the certificate of {renewal.name}"):
        while time.monotonic() < deadline and not renewal.attempts().problem:
            if (valid := renewal.validity()) and time.time() < renewal.due_at(valid):
                break
            time.sleep(0.2)
    return renewal.validity() is not None


def proxy_text(page: str, port: int) -> str:
    """Return the part of nginx's configuration that passes the page and its WebSockets."""
    return f"""\
location {urlsplit(page).path}/ {{
    proxy_pass http://127.0.0.1:{port}/;
    proxy_http_version 1.1;
    proxy_set_header Host $http_host;
    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection $http_connection;
    proxy_buffering off;
    proxy_read_timeout 1h;
}}"""


def _report(
    output: Output,
    config: NodeConfig,
    this: Host,
    link: str,
    renewal: Renewal | None,
    unit: dict[str, Any] | None,
    started: bool,
) -> None:
    """Print the result. The exit code is 1 if a started host has not got its certificate."""
    url, where = urlsplit(this.page), folder_option(config.data_dir)
    web = url.port or (host_folder.HTTPS_PORT if url.scheme == "https" else HTTP_PORT)
    node = int(config.listen[0].rpartition("/")[2])
    ports = sorted({web, node, config.bulk_port, *([HTTP_PORT] if renewal else [])} - {0})
    valid, trouble, proxy = None, None, None
    if renewal is None:
        certificate, proxy = "your proxy's", proxy_text(this.page, config.page.port or 0)
    else:
        valid, trouble = renewal.validity(), renewal.trouble()
        certificate = "none yet" if started else "the node gets one when it runs"
    if valid is not None:
        certificate = f"valid until {moment(valid.end)}; the host renews it"
    go_on = f"p2pfleet {'status' if started else 'run'}{where}"
    rows = {
        "host": peer_text(this.peer),
        "link": link,
        "health": f"{this.page}/{HEALTH_PATH} (for an uptime monitor)",
        "folder": f"{config.data_dir} (up to {config.disk_mb:,} MiB)",
        "certificate": certificate,
        "open ports": f"TCP {', '.join(map(str, ports))} (also in the provider's firewall)",
        "service": "none" if unit is None else f"running; log: {systemd.journal(unit['system'])}",
        "next": go_on,
    }
    lines = [f"{label:<13}{text}" for label, text in rows.items()]
    if not started:
        account = ", best under an account of its own" if is_root() else ""
        output.note(f"No service was installed. Keep '{go_on}' running{account}.")
    if proxy is not None:
        lines += ["", f"For nginx, in the server block of {url.netloc}:", "", *proxy.splitlines()]
    if trouble:
        output.note(" ".join(trouble))
    document = {
        "peer": peer_text(this.peer),
        "page": this.page,
        "link": link,
        "health": f"{this.page}/{HEALTH_PATH}",
        "data_dir": str(config.data_dir),
        "disk_mb": config.disk_mb,
        "visitors": config.visitors,
        "ports": ports,
        "page_port": config.page.port,
        "proxy": proxy,
        "certificate_until_ms": None if valid is None else int(valid.end * 1000),
        "problem": " ".join(trouble or ()),
        "service": unit,
        "running": started,
        "next": go_on,
    }
    output.result(document, lines)
    if started and renewal is not None and (trouble or valid is None):
        click.get_current_context().exit(ExitCode.FAILED)
