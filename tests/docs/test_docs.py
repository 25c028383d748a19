"""The documentation is current and refers only to what exists."""

import functools
import inspect
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import click
import pytest

from p2pfleet import api
from p2pfleet.cli.main import cli
from p2pfleet.core.wire.names import PROTOCOL_MINOR, PROTOCOL_VERSION
from p2pfleet.tasks.options import EmbedOptions, Option
from tests.docs.reference import DOCS, PAGES, contexts, markdown, with_options

ROOT = DOCS.parent
PROTOCOL = ROOT / "protocol"
FOLDERS = ("docs", "nodes", "p2pfleet", "protocol", "requirements", "testnet", "tests")
FILES = sorted(
    path
    for path in [*ROOT.glob("*.md"), *(p for name in FOLDERS for p in (ROOT / name).rglob("*.md"))]
    if "node_modules" not in path.parts
)


def prose(page: Path) -> str:
    return re.sub(r"(?ms)^```.*?^```$", "", page.read_text("utf-8"))


@functools.cache
def anchors(page: Path) -> set[str]:
    titles = re.findall(r"(?m)^#+ (.+)$", prose(page))
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def broken_links(page: Path) -> list[str]:
    broken = []
    for link in re.findall(r"\]\(([^)\s:]+)\)", re.sub(r"`[^`]*`", "", prose(page))):
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    return broken


def missing_pages(text: str) -> list[str]:
    """Pages and anchors that a message, docstring or comment names, and that do not exist."""
    named = re.findall(r"\b((?:docs|nodes|protocol|testnet)/[\w/-]+\.md)(#[\w-]+)?", text)
    return [
        file + anchor
        for file, anchor in named
        if not (ROOT / file).exists() or (anchor and anchor[1:] not in anchors(ROOT / file))
    ]


@functools.cache
def known_paths() -> frozenset[str]:
    """Every path in the repository and each of its tails, since pages abbreviate paths."""
    paths = (path.relative_to(ROOT) for name in FOLDERS for path in (ROOT / name).rglob("*"))
    return frozenset(
        "/".join(path.parts[start:])
        for path in paths
        if "__pycache__" not in path.parts and not is_leftover(ROOT / path)
        for start in range(len(path.parts))
    )


def is_leftover(path: Path) -> bool:
    return path.is_dir() and all(child.name == "__pycache__" for child in path.iterdir())


def missing_paths(page: Path) -> list[str]:
    """Paths in backticks that begin with a folder of the repository or package, or end in .py."""
    starts = {*FOLDERS, *(path.name for path in (ROOT / "p2pfleet").iterdir())}
    words = (word for span in re.findall(r"`([^`]+)`", prose(page)) for word in span.split())
    paths = (word.partition("::")[0] for word in words)
    return [
        path
        for path in paths
        if re.fullmatch(r"[\w-]+(/[\w.-]+)+/?", path)
        and (path.partition("/")[0] in starts or path.endswith(".py"))
        and not re.search(r"/\d", path)  # a protocol name or version, such as p2pfleet/1
        and path.rstrip("/") not in known_paths()
    ]


def installs_by_name(page: Path) -> list[str]:
    command = r"\b(?:pip3?|pipx|uv|tool|poetry) +(?:install|add|run)\b|\buvx\b"
    return re.findall(
        rf"""(?:{command})[^\n`#]*? ["']?p2pfleet(?![\w/@-]| @|\.\w)""", page.read_text("utf-8")
    )


@pytest.mark.parametrize("file", PAGES)
def test_the_reference_is_current(file: str) -> None:
    assert (DOCS / file).read_text("utf-8") == PAGES[file](), "python -m tests.docs.reference"


def test_a_new_option_of_a_task_reaches_its_method() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Options(EmbedOptions):
        case: Annotated[str | None, Option("Text", "Change the case.")] = "lower"

    made = {}
    exec(with_options(PAGES["../p2pfleet/api/task_methods.py"](), "embed", Options), made)
    method = made["TaskMethods"].embed
    keyword = inspect.signature(method).parameters["case"]
    assert (keyword.annotation, keyword.default) == ("str | None", "lower")
    assert "case: Change the case." in method.__doc__


def test_docstring_sections_become_lists() -> None:
    text = "Run ``x`` on *.npy.\n\nArgs:\n    x: A :class:`Job`,\n        wrapped.\n    **y: More."
    assert markdown("\n" + text) == (
        "Run `x` on \\*.npy.\n\n**Args:**\n\n- `x`: A `Job`, wrapped.\n- `**y`: More."
    )


def sections(page: str) -> dict[str, str]:
    _, *parts = re.split(r"(?m)^#+ (.+)$", page)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def explained(found: dict[str, str], title: str, entry: str, links: str) -> list[tuple[str, str]]:
    """Return the names and texts of a section's entries, and of those that it links to."""
    listed = re.findall(entry, found[title])
    line = "".join(re.findall(rf"(?m)^{links}: (.+)$", found[title]))
    for anchor, names in re.findall(r"\]\(#([\w-]+)\)(?: \((.+?)\))?", line):
        group = re.findall(entry, found[anchor.replace("-", " ").capitalize()])
        named = re.findall(r"`\**(.+?)`", names)
        assert set(named) <= set(dict(group)), title
        listed += [one for one in group if one[0] in named or not named]
    return listed


def test_the_reference_explains_exactly_its_options_under_each_command() -> None:
    page, entry = PAGES["cli.md"](), r"(?m)^- `(--[\w-]+)[^`]*`: (?!see )(\S.*)"
    found = sections(page)
    _, *commands = contexts(click.Context(cli, info_name="p2pfleet"))
    for context in commands:
        options = [one for one in context.command.params if isinstance(one, click.Option)]
        shows_all = any("--help-all" in one.opts for one in options)
        helps = {one.opts[0]: one.help for one in options if shows_all or not one.hidden}
        listed = explained(found, context.command_path, entry, "Options")
        assert sorted(flag for flag, _ in listed) == sorted(helps), context.command_path
        for flag, text in listed:
            assert text.replace("\\", "").startswith(" ".join(helps[flag].split())), flag
    lines = re.findall(r"(?m)^- `--.*", page)
    assert len(lines) == len(set(lines))


def test_the_reference_explains_every_term_and_every_argument_of_the_client() -> None:
    found = sections(PAGES["api.md"]())
    assert [word for word in api.Terms.__annotations__ if f"`{word}` (" not in found["Terms"]] == []
    for name, method in inspect.getmembers(api.Client, inspect.isroutine):
        if not name.startswith("_"):
            listed = explained(found, f"Client.{name}", r"(?m)^- `\**(\w+)`(.+)", "- Shared")
            arguments = set(inspect.signature(method).parameters) - {"self"}
            assert sorted(argument for argument, _ in listed) == sorted(arguments), name


def test_the_index_links_every_page() -> None:
    index = (DOCS / "README.md").read_text("utf-8")
    pages = {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")} - {"README.md"}
    assert [page for page in sorted(pages) if f"]({page})" not in index] == []


def test_the_scikit_learn_example_is_the_script_that_the_release_test_runs() -> None:
    script = (ROOT / "nodes" / "publisher" / "scikit_learn.py").read_text("utf-8")
    assert f"```python\n{script}```" in (DOCS / "python.md").read_text("utf-8")


def test_the_only_nginx_recipe_for_the_page_is_the_one_that_a_host_prints() -> None:
    from p2pfleet.cli.project.host import proxy_text

    texts = (" ".join(page.read_text("utf-8").split()) for page in DOCS.rglob("*.md"))
    (recipe,) = (text for text in texts if "proxy_pass http://127.0.0.1:8742" in text)
    assert " ".join(proxy_text("https://example.org/papers", 8742).split()) in recipe


def test_every_relative_link_has_a_target() -> None:
    assert [f"{page.relative_to(ROOT)}: {x}" for page in FILES for x in broken_links(page)] == []


def test_every_page_that_code_or_configuration_names_exists() -> None:
    """That includes the node.toml of each release from 0.2.0 on, since users keep theirs."""
    kinds = {".py", ".js", ".html", ".toml", ".yaml", ".yml", ".sh", ".sbatch", ".ipynb"}
    files = [
        path
        for name in (*FOLDERS, ".github")
        for path in (ROOT / name).rglob("*")
        if (path.suffix in kinds or (name == "nodes" and path.suffix in {"", ".service"}))
        and path.is_file()
        and {"node_modules", "0.1.0"}.isdisjoint(path.parts)
        and path != Path(__file__)
    ]
    texts = {path: path.read_text("utf-8", "replace") for path in files}
    found = {path: missing_pages(text) for path, text in texts.items() if ".md" in text}
    assert len(found) > 100
    assert {path: missing for path, missing in found.items() if missing} == {}


def test_every_repository_path_exists() -> None:
    # A recorded profile names the files of the commit that it measured.
    pages = [page for page in FILES if page.parent != ROOT / "tests" / "bench" / "results"]
    assert [f"{page.relative_to(ROOT)}: {x}" for page in pages for x in missing_paths(page)] == []


def test_no_page_installs_p2pfleet_by_name() -> None:
    """The project is not on PyPI, so a package of that name would be a stranger's."""
    assert [page for page in FILES if installs_by_name(page)] == []


def test_the_checks_find_mistakes(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# A `title`\n[a](#a-title) [b](#other) [c](page.md) [d](gone.md) [e](https://a.example)\n"
        "`core/errors.py` `core/gone.py` `pytest tests/gone` `gone/errors.py` `v/b/soc`\n"
        "`pip install p2pfleet-*.whl` `pip install ./p2pfleet` `uv tool install -q p2pfleet[a]`\n"
    )
    assert broken_links(page) == ["#other", "gone.md"]
    assert missing_paths(page) == ["core/gone.py", "tests/gone", "gone/errors.py"]
    text = "See docs/hosts.md#ports, ``docs/gone.md`` or (docs/hosts.md#gone)."
    assert missing_pages(text) == ["docs/gone.md", "docs/hosts.md#gone"]
    assert installs_by_name(page) == ["tool install -q p2pfleet"]


def test_the_glossary_has_at_most_72_terms_and_each_once() -> None:
    text = (PROTOCOL / "glossary.md").read_text("utf-8")
    terms = [term for term in re.findall(r"(?m)^\| (.+?) \|", text) if term != "term"]
    assert "**" not in text, "a definition has no second term in it"
    assert [term for term in terms if "," in term] == [], "a row has one term"
    assert {"row", "item", "unit"} <= set(terms)
    assert len(set(terms)) == len(terms) <= 72


def test_the_documents_name_the_protocol_version_that_the_code_speaks() -> None:
    version = f"{PROTOCOL_VERSION}.{PROTOCOL_MINOR}"
    readme, transport = (prose(PROTOCOL / name) for name in ("README.md", "transport.md"))
    assert re.findall(r"This is version (\d+\.\d+)", readme + transport) == [version, version]
    assert f"**major** {PROTOCOL_VERSION}, **minor** {PROTOCOL_MINOR}." in transport
    formats = re.search(r"\| wire protocol((?: \| [\d.]+)+)", prose(PROTOCOL / "stored-formats.md"))
    assert formats
    assert formats[1].split()[-1] == version
