"""Give the page on the owner's own machine a certificate, as a host gets one."""

from typing import Any, NamedTuple

import click

from p2pfleet.cli.output import Output, can_ask
from p2pfleet.config.page import PageConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.node.project.owner import hosting
from p2pfleet.node.project.owner.hosts import is_certifiable
from p2pfleet.node.project.web.host_folder import HTTPS_PORT
from p2pfleet.node.project.web.tls_certificate import HTTP_PORT, LETS_ENCRYPT, LETS_ENCRYPT_TERMS
from p2pfleet.system import listen

terms_option = click.option(
    "--accept-terms", is_flag=True,
    help="With a public --host, get the page a certificate from Let's Encrypt without a prompt. "
    f"Its terms: {LETS_ENCRYPT_TERMS}",
)  # fmt: skip


class OwnPage(NamedTuple):
    """``--host`` and ``--accept-terms``. The link is to lead to this machine if it is ``here``."""

    host: str | None
    accepted: bool
    here: bool
    before: PageConfig = PageConfig()

    def settings(self, output: Output) -> dict[str, Any]:
        """Return the keys of ``node.toml`` that add, rename or drop the certificate, if any.

        Raises:
            P2pfleetError: The terms were accepted, but there can be no certificate.
        """
        name = hosting.announced(self.host, 1).split("/")[2] if self.host and self.here else ""
        if not is_certifiable(name) or self.before.certificate:
            if self.accepted:
                raise usage_error(
                    "--accept-terms is for a page that this machine serves at a public name.",
                    "Give that name with --host, and no --page, --page-port or page_certificate.",
                )
            return hosting.plain_settings() if name and self.before.acme else {}
        if self.before.acme:
            return {"page_name": name}
        if not self._is_wanted(output, name):
            return {}
        if self.before.port:
            output.note(f"Links to the page at port {self.before.port} stop working.")
        output.note(
            f"The node gets the certificate when it runs. TCP ports {HTTP_PORT} and {HTTPS_PORT} "
            f"of {name} must lead to this machine."
        )
        return {"page_port": HTTPS_PORT, "page_name": name, "page_acme": LETS_ENCRYPT}

    def _is_wanted(self, output: Output, name: str) -> bool:
        from p2pfleet.ui.public.certified import ALLOW_PORTS

        later = f"For HTTPS, give --host {name} --accept-terms to 'p2pfleet project update'."
        if not (self.accepted or can_ask(output)):
            output.note(later)
            return False
        try:
            for port in HTTP_PORT, HTTPS_PORT:
                listen("A page with HTTPS", None, port, ALLOW_PORTS).close()
        except P2pfleetError as error:
            if self.accepted:
                raise
            output.note(f"{error} {later}")
            return False
        question = (
            f"Serve the page with HTTPS, and accept Let's Encrypt's terms ({LETS_ENCRYPT_TERMS})?"
        )
        return self.accepted or click.confirm(question, default=not self.before.port, err=True)
