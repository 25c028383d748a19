"""The ``page_*`` keys of ``node.toml``: where and how the project's public page is served."""

import ipaddress
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from p2pfleet.config.sections import keys_of
from p2pfleet.config.toml_file import Mistakes
from p2pfleet.core.wire.messages import PAGE, PAGE_MAX

DEFAULT_PAGE_PORT: Final = 8742
DIRECTORY: Final = r"https://[!-~]{1,392}\Z"
FileName = Annotated[str, Meta(min_length=1, max_length=4096)]
Address = Annotated[str, Meta(max_length=80)]
Port = Annotated[int, Meta(ge=1, le=65535)]


class PageConfig(msgspec.Struct, frozen=True):
    """How the public page is served.

    Attributes:
        port: ``run`` serves the page only if it is set.
        listen: An IP address of this machine; ``None`` for all of them.
        certificate: A PEM file with the certificate chain, for HTTPS.
        key: A PEM file with the private key, unless ``certificate`` holds it too.
        proxies: The addresses and networks whose ``X-Forwarded-For`` header is believed.
        url: The public address of a host's page. Only a host's configuration has it.
        acme: The ACME directory from which the page gets its certificate; empty for none.
        name: The public name in that certificate, for a node that is no host.
    """

    port: Port | None = None
    listen: Address | None = None
    certificate: FileName | None = None
    key: FileName | None = None
    proxies: Annotated[tuple[Address, ...], Meta(max_length=64)] = ("127.0.0.1", "::1")
    url: Annotated[str, Meta(max_length=PAGE_MAX, pattern=PAGE)] | None = None
    acme: Annotated[str, Meta(max_length=400)] = ""
    name: Annotated[str, Meta(pattern=r"^[a-z0-9.:-]{1,253}\Z")] | None = None

    @property
    def certified_url(self) -> str:
        """The address of a page that has ``acme``."""
        name = self.name or ""
        return self.url or f"https://{f'[{name}]' if ':' in name else name}"


PAGE_KEYS: Final = keys_of(PageConfig, "page_")


def checked_page(values: Mapping[str, Any], origin: Path, mistakes: Mistakes) -> PageConfig:
    """Collect the ``page_*`` keys of ``values``. Files are relative to the folder ``origin``."""
    page = {key.removeprefix("page_"): values[key] for key in PAGE_KEYS if key in values}
    try:
        ipaddress.ip_address(page.get("listen", "::"))
    except ValueError:
        mistakes.add(
            "page_listen", f'{page["listen"]!r} is not an IP address, such as "127.0.0.1" or "::"'
        )
    for proxy in page.get("proxies", ()):
        try:
            ipaddress.ip_network(proxy, strict=False)
        except ValueError:
            mistakes.add(
                "page_proxies", f'{proxy!r} is not an IP address or a network like "10.0.0.0/8"'
            )
    if page.get("acme") and not re.match(DIRECTORY, page["acme"]):
        mistakes.add("page_acme", f"{page['acme']!r} is not an https URL")
    elif page.get("acme") and (not page.keys() & {"url", "name"} or "certificate" in page):
        mistakes.add("page_acme", "it needs page_url or page_name, and replaces page_certificate")
    return PageConfig(**page | pem_files(page, "page_", origin, mistakes))


def pem_files(
    given: Mapping[str, Any], prefix: str, origin: Path, mistakes: Mistakes
) -> dict[str, Any]:
    """Return the paths of a server's ``certificate`` and ``key``, where they are given."""
    if "key" in given and "certificate" not in given:
        mistakes.add(
            f"{prefix}key", f"it needs {prefix}certificate; set both, or neither for plain HTTP"
        )
    names = given.keys() & {"certificate", "key"}
    return {name: str(origin / os.path.expanduser(given[name])) for name in names}
