"""Render the page as one HTML file, so that a visit is one request."""

import base64
import functools
import hashlib
import re
import time
from html import escape
from pathlib import Path
from typing import Final

import jinja2
import segno
from markdown_it import MarkdownIt
from markdown_it.token import Token

from p2pfleet import __version__
from p2pfleet.adapters.browser.engine import VERSION as TAB_ENGINE
from p2pfleet.adapters.browser.site import download_notice, size_text
from p2pfleet.core.model.amounts import amounts_text, count_text
from p2pfleet.core.rules.required import release_of
from p2pfleet.installation.build import described
from p2pfleet.node.project.description.document import KEYS_FILE, PROJECT_FILE, Project
from p2pfleet.node.project.description.source import Source, is_offered
from p2pfleet.runtime.abilities import Setup, abilities
from p2pfleet.ui.public.archive import ARCHIVE_FILE, Archive
from p2pfleet.ui.public.command import install_commands, located
from p2pfleet.ui.public.content import Figures

_HERE: Final = Path(__file__).parent
_STYLE: Final = "".join((_HERE / name).read_text("utf-8") for name in ("page.css", "join.css"))
_SCRIPT: Final = "".join((_HERE / name).read_text("utf-8") for name in ("page.js", "join.js"))
_ICON: Final = base64.b64encode((_HERE.parent / "static" / "icon.svg").read_bytes()).decode()
GENERATOR: Final = '<meta name="generator" content="p2pfleet">'
_MAIL: Final = re.compile(r"[\w.+-]+@[\w-]+(\.[\w-]+)+", re.ASCII)
_URL: Final = re.compile(r"https?://[!-~]+")
INSTALLED_MB: Final = 620
"""The installed program on disk, as measured on Linux."""
_SETUPS: Final = {
    "Linux": Setup("native"),
    "Windows or macOS": Setup("browser", "none"),
    "A browser tab": Setup("tabs"),
}


def _hash(source: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()}'"


POLICY: Final = (
    f"default-src 'none'; style-src {_hash(_STYLE)}; script-src {_hash(_SCRIPT)}; img-src data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'"
)
"""The content security policy. It is in the page itself, so it holds on any web host."""


def render(
    project: Project,
    figures: Figures | None,
    now_s: float,
    *,
    live: bool,
    link: str | None = None,
    program: Source | Archive | None = None,
) -> bytes:
    """Return the page.

    Args:
        project: What the page describes.
        figures: The node's figures, if it answered.
        now_s: When they were read, on the wall clock.
        live: The page updates its figures. Otherwise it says that it is a copy.
        link: What volunteers join by, instead of the project's link.
        program: Where visitors get p2pfleet, or the archive that is beside the page.
    """
    description, link = project.description, link or project.link
    contact = description.contact
    target = (
        f"mailto:{contact}" if _MAIL.fullmatch(contact) else _URL.fullmatch(contact) and contact
    )
    closed, carried = project.parameters.closed, isinstance(program, Archive)
    build, source = "", None if program is None else located(program, link)
    if isinstance(program, Archive):
        build = described({"version": __version__, "build": program.build})
    offered = source is not None and is_offered(source, link.partition("#")[0])
    commands = install_commands(program, link, closed) if program and offered else None
    unmet = project.required.unmet(release_of(__version__), TAB_ENGINE)
    html = _template().render(
        project=description,
        closed=closed,
        fingerprint=project.fingerprint,
        document=KEYS_FILE if project.changes else PROJECT_FILE,
        about=to_html(description.purpose, description.name),
        contact_link=target,
        link=link,
        source=source,
        carried=carried and ARCHIVE_FILE,
        build=build,
        required=project.required,
        program_outdated=bool(unmet.release),
        tabs_outdated=bool(unmet),
        commands=commands,
        code=_qr_code(link),
        figures=figures,
        abilities={
            name: abilities(setup, description.download_mb, description.memory_mb)
            for name, setup in _SETUPS.items()
        },
        hosted=bool(project.hosts),
        installed_mb=INSTALLED_MB,
        live=live,
        when=time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(now_s)),
        generator=GENERATOR,
        policy=POLICY,
        style=_STYLE,
        script=_SCRIPT,
        icon=_ICON,
        rel=LINK_REL,
    )
    return html.encode()


@functools.lru_cache(maxsize=1)
def _qr_code(link: str) -> str:
    code = segno.make_qr(link, error="m")
    return code.svg_inline(omitsize=True, light="#fff", title="QR code of the project's link")


@functools.cache
def _template() -> jinja2.Template:
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(_HERE),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "count": count_text,
        "amounts": amounts_text,
        "size": size_text,
        "digits": "{:,}".format,
    }
    environment.filters["notice"] = download_notice
    return environment.get_template("page.html")


_SAFE_LINK: Final = re.compile(r"(?i)https?://|mailto:")
LINK_REL: Final = "nofollow noopener noreferrer"


class _Parser(MarkdownIt):
    def validateLink(self, url: str) -> bool:
        return _SAFE_LINK.match(url) is not None


@functools.lru_cache(maxsize=1)
def to_html(text: str, title: str) -> str:
    """Render Markdown for a page whose only first-level heading is ``title``.

    Raw HTML and links other than http, https and mailto stay text. A picture becomes a link to it.
    A first heading that repeats ``title`` is dropped.
    """
    parser = _Parser("commonmark", {"html": False}).enable(["table", "strikethrough"])
    tokens = parser.parse(text)
    if tokens and tokens[0].type == "heading_open" and tokens[1].content.lower() == title.lower():
        del tokens[:3]
    for token in tokens:
        if token.tag == "h1":
            token.tag = "h2"
        if "style" in token.attrs:  # a column's alignment; the policy allows no style attributes
            token.attrs = {"class": str(token.attrs["style"]).removeprefix("text-align:")}
        _restrict(token.children or [])
    html: str = parser.renderer.render(tokens, parser.options, {})
    return html


def _restrict(inline: list[Token]) -> None:
    in_link = False
    for token in inline:
        if token.type in ("link_open", "link_close"):
            in_link = token.type == "link_open"
            token.attrs |= {"rel": LINK_REL} if in_link else {}
        elif token.type == "image":
            words = escape(token.content or "picture")
            link = f'<a href="{escape(str(token.attrs["src"]))}" rel="{LINK_REL}">{words}</a>'
            token.type, token.content = "html_inline", words if in_link else link
