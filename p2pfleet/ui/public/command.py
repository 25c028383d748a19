"""The command that downloads p2pfleet, installs it and joins a project.

It is a line of Python, the one program that every such machine has. It has no character that sh,
zsh, fish or PowerShell interprets inside double quotes. Standard input stays the terminal, on which
``join`` asks for consent, and nothing that was downloaded runs before its hash is checked.
"""

import re
from typing import Final

from p2pfleet.node.project.description.source import Source
from p2pfleet.ui.public.archive import ARCHIVE_FILE, Archive

SYSTEMS: Final = ("Linux", "macOS", "Windows")
_INERT: Final = re.compile(r"https?://[A-Za-z0-9._~%+@=,:/#\[\]-]+")


def located(program: Source | Archive, link: str) -> Source:
    """Return the address of ``program``. An archive lies beside the page of ``link``."""
    if isinstance(program, Source):
        return program
    return Source(f"{link.partition('#')[0]}/{ARCHIVE_FILE}", program.sha256)


def install_commands(program: Source | Archive, link: str, closed: bool) -> dict[str, str]:
    """Return the command for each system. Unless ``closed`` it joins, and a car has its own."""
    source, origin = located(program, link), isinstance(program, Source)
    joins = None if closed else link
    found = {system: install_command(system, source, joins, origin=origin) for system in SYSTEMS}
    if joins:
        found["Car"] = install_command("Linux", source, joins, origin=origin, car=True)
    return found


def install_command(
    system: str, source: Source, link: str | None, *, origin: bool, car: bool = False
) -> str:
    """Return the command for one of ``SYSTEMS``.

    Args:
        system: Where it runs.
        source: What it installs.
        link: The project that it joins afterwards, if any.
        origin: The installation offers ``source`` on its own pages. It upgrades from it anyway.
        car: It joins ``link`` with the vehicle profile.
    """
    arguments = {"--origin": str(source)} if origin else {"--page": source.url}
    arguments |= {"--join": link or "", "--profile": "vehicle" if car and link else ""}
    if not all(_INERT.fullmatch(one) for one in (str(source), link) if one):
        raise ValueError("an address has characters that a shell interprets")
    steps = ["sys.tracebacklimit=0", "d=tempfile.TemporaryDirectory()"]
    # Without a hash, a redirect must not lead to plain HTTP.
    strict = source.url.startswith("https:") and not source.sha256
    if (url := source.download) is None:
        git = "'git','-c','protocol.http.allow=never'" if strict else "'git'"
        steps.append(f"subprocess.check_call([{git},'clone','{source.url}',d.name])")
    else:
        # On macOS and a new Windows, Python lacks root certificates. Linux often lacks curl.
        curl = "'curl','--proto','=https'" if strict else "'curl'"
        fetch = f"subprocess.check_output([{curl},'-fgL','{url}'])"
        if system == "Linux":
            steps += ["del urllib.request.HTTPHandler.http_open"] if strict else []
            # Cloudflare refuses Python's own User-Agent by default.
            request = f"urllib.request.Request('{url}',None,dict([('User-Agent','p2pfleet')]))"
            fetch = f"urllib.request.urlopen({request},timeout=60).read()"
        steps.append(f"b={fetch}")
        if source.sha256:
            steps.append(
                f"hashlib.sha256(b).hexdigest()=='{source.sha256}' or "
                "sys.exit('Refused: the download has another hash. Get the command again.')"
            )
        opened = "zipfile.ZipFile(" if url.lower().endswith(".zip") else "tarfile.open(fileobj="
        steps.append(f"{opened}io.BytesIO(b)).extractall(d.name)")
    steps.append(
        "runpy.run_path(str(next(pathlib.Path(d.name).rglob('install.py'))),run_name='__main__')"
    )
    code = "; ".join(steps)
    modules = "hashlib io pathlib runpy subprocess sys tarfile tempfile urllib.request zipfile"
    used = ",".join(one for one in modules.split() if f"{one}." in code)
    options = "".join(f' {flag} "{value}"' for flag, value in arguments.items() if value)
    return f'{"py" if system == "Windows" else "python3"} -I -c "import {used}; {code}"{options}'
