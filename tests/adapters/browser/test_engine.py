"""The engine's download, from a registry on loopback, and how it is served."""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import socket
import tarfile
import threading
from functools import partial
from http.server import HTTPServer
from pathlib import Path

import httpx
import pytest

from p2pfleet.adapters.browser import engine
from p2pfleet.adapters.browser.site import ENGINE_PATH
from p2pfleet.config.node_file import DATA_DIR_VARIABLE
from p2pfleet.core.errors import P2pfleetError
from tests.sandbox.guarded import guarded
from tests.support.browser.pages import OnlyOurAgent

from .gateway import gateway
from .real_tab import ENGINE

BINARY = b"\0asm" * 100


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A small package, pinned in the place of the real one, in a registry that npm would use."""
    path = tmp_path / "npm" / "onnxruntime-web" / "-" / engine.ARCHIVE
    path.parent.mkdir(parents=True)
    with tarfile.open(path, "w:gz") as package:
        member = tarfile.TarInfo("package/dist/a.wasm")
        member.size = len(BINARY)
        package.addfile(member, io.BytesIO(BINARY))
    monkeypatch.setattr(engine, "ARCHIVE_SHA256", hashlib.sha256(path.read_bytes()).hexdigest())
    monkeypatch.setattr(engine, "FILES", {"a.wasm": hashlib.sha256(BINARY).hexdigest()})
    handler = partial(OnlyOurAgent, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        use_registry(monkeypatch, f"http://127.0.0.1:{server.server_port}/npm/")
        yield path
        server.shutdown()


def use_registry(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.delenv("npm_config_registry", raising=False)
    monkeypatch.setenv("NPM_CONFIG_REGISTRY", url)
    monkeypatch.setenv("no_proxy", "*")


@guarded()
async def test_the_engine_is_fetched_on_first_use_and_served_compressed(archive, tmp_path) -> None:
    async with gateway(engine_folder=tmp_path / "e") as there, httpx.AsyncClient() as client:
        assert (await client.get(there.url)).is_success
        assert not (tmp_path / "e").exists()
        while (response := await client.get(f"{there.url}{ENGINE_PATH}a.wasm")).is_server_error:
            assert "is downloading" in response.text
        assert response.content == BINARY
        assert response.num_bytes_downloaded < len(BINARY)
        assert "immutable" in response.headers["cache-control"]
        assert (await client.get(f"{there.url}{ENGINE_PATH}%2e%2e/x")).status_code == 404


def test_only_the_pinned_bytes_are_used(archive: Path, tmp_path: Path) -> None:
    folder = tmp_path / "e"
    files = engine.fetch_engine(folder)
    (folder / engine.VERSION / "a.wasm.gz").write_bytes(gzip.compress(b"other"))
    assert engine.fetch_engine(folder) == files
    archive.write_bytes(archive.read_bytes() + b"\0")
    assert engine.fetch_engine(folder) == files
    with pytest.raises(P2pfleetError, match="does not have the SHA-256"):
        engine.fetch_engine(tmp_path / "new")


def test_an_engine_that_cannot_be_stored_is_downloaded_once(archive, tmp_path) -> None:
    (tmp_path / "file").touch()
    files = engine.fetch_engine(tmp_path / "file" / "e")
    archive.unlink()
    assert engine.fetch_engine(tmp_path / "file" / "e") == files != {}


def test_only_a_small_failed_download_is_repeated_at_once(archive, tmp_path, monkeypatch) -> None:
    right = archive.read_bytes()
    monkeypatch.setattr(engine, "ARCHIVE_BYTES", len(right))
    for served, waits in ((b"Log in", False), (right[::-1], True), (right, True)):
        archive.write_bytes(served)
        with pytest.raises(P2pfleetError, match="SHA-256") as raised:
            engine.fetch_engine(tmp_path)
        assert ("after a day" in raised.value.message) == waits
    engine._attempts[tmp_path].retry_at -= engine.RETRY_S
    assert engine.fetch_engine(tmp_path)


def test_a_service_without_a_cache_uses_its_data_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(engine, "cache_folder", lambda: tmp_path / "cache")
    monkeypatch.setenv(DATA_DIR_VARIABLE, str(tmp_path / "data"))
    assert engine.engine_folder() == tmp_path / "cache" / "browser"
    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK and path.exists())
    assert engine.engine_folder() == tmp_path / "data" / "engine"


def test_offline_the_error_names_a_remedy_that_works(archive, tmp_path, monkeypatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        use_registry(monkeypatch, f"http://me:password@127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(P2pfleetError, match="cannot be downloaded") as raised:
            engine.fetch_engine(tmp_path)
        assert "password" not in str(raised.value)
        assert f"copy {engine.ARCHIVE} into {tmp_path}" in raised.value.advice
        archive.rename(tmp_path / engine.ARCHIVE)
        assert engine.fetch_engine(tmp_path)


def test_the_registry_of_npmrc_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_registry(monkeypatch, "")
    monkeypatch.setenv("NPM_CONFIG_USERCONFIG", str(tmp_path / "npmrc"))
    assert engine.registry() == engine.DEFAULT_REGISTRY
    (tmp_path / "npmrc").write_text(
        '; registry=a\n@b:registry=b\r\nregistry = "https://c.test/"\r\n'
    )
    assert engine.registry() == "https://c.test"


def test_the_announced_sizes_are_those_of_the_real_engine() -> None:
    files = engine.cached_engine(ENGINE)
    if files is None:
        pytest.skip("the engine for tabs is missing: run `make fetch`")
    gpu = sum(len(files[name]) for name in files if "gpu" in name or "asyncify" in name)
    cpu = sum(map(len, files.values())) - gpu
    assert (-(-cpu // 10**6), -(-gpu // 10**6)) == (engine.CPU_MB, engine.GPU_MB)
