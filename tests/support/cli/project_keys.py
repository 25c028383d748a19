"""A project whose keys the command line changes, and a thief."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.network_file import load_network
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.wire.messages import SEQUENCE_MAX
from p2pfleet.node.project.description import sign_project
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.ui.public.content import read_published
from tests.cli.conftest import Invoke, document
from tests.support.cli.projects import Site, reply, serving

Run = Callable[..., Any]
STRANGER = peer_text(Signer(bytes(32)).peer)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with serving(tmp_path / "site") as found:
        yield found


@pytest.fixture
def run(invoke: Invoke, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setattr("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 0)
    Path("about.md").write_text("Which birds sing?")

    def call(*words: object) -> Any:
        result = invoke(*words, "--json")
        assert result.exit_code == 0, result.output
        return document(result)

    return call


def new(run: Run, site: Site, *more: object) -> Any:
    texts = ("--about", "about.md", "--contact", "b@example.org", "--page", site.url)
    return run("project", "new", "Birds", *texts, "--no-upnp", "--host", "127.0.0.1", *more)


def show(site: Site, folder: Path) -> None:
    """Serve the documents of the page of ``folder``."""
    files = {f"/{name}": data for name, data in read_published(folder).files.items()}
    site.answer = lambda one: reply(
        one, files.get(one.path, b""), 200 if one.path in files else 404
    )


def steal(home: Path, **fields: Any) -> Path:
    thief = Path(shutil.copytree(home, home.with_name("thief")))
    parameters = load_network(thief / "network.toml").parameters
    sign_project(thief, parameters, folder_key(thief), SEQUENCE_MAX, **fields)
    return thief
