"""A model hub on loopback."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx2
import huggingface_hub
import pytest
import requests
from huggingface_hub import constants
from huggingface_hub.utils import _http

from tests.hostile.building import model, node
from tests.support.models.weights import WEIGHTS, external

COMMIT = "c0ffee00" * 5
USES_REQUESTS = huggingface_hub.__version__.startswith("0.")
"""``tests/packaging/test_beside_others.py`` runs this file with such a version."""


class Hub:
    """Serves one repository, org/name, and records which files were downloaded."""

    def __init__(self) -> None:
        self.files = {
            "onnx/model.onnx": model([node("Add", ["x", "w"], ["y"])], {"w": external("w.bin")}),
            "onnx/w.bin": WEIGHTS.tobytes(),
            "onnx/small.onnx": model([node("Neg", ["x"], ["y"])]),
            "model.safetensors": b"weights",
            "tokenizer.json": b"{}",
            "1_Pooling/config.json": b"[]",
        }
        self.downloaded: set[str] = set()
        self.revisions: list[str] = []
        self.failure: tuple[str, Callable[[], httpx2.Response]] | None = None
        self.reachable = True
        self.limited = 0

    def answer(self, request: httpx2.Request) -> httpx2.Response:
        if not self.reachable:
            raise httpx2.ConnectError("Network is unreachable")
        path = request.url.path
        if self.failure is not None and self.failure[0] in path:
            return self.failure[1]()
        if path.startswith(("/api/models/org/name/", "/api/models/name/")):
            self.revisions.append(path.partition("/revision/")[2])
            self.limited -= 1
            if self.limited >= 0:
                return httpx2.Response(429, headers={"Retry-After": "7"})
            siblings = [{"rfilename": name, "size": len(data)} for name, data in self.files.items()]
            return httpx2.Response(
                200, json={"id": "org/name", "sha": COMMIT, "siblings": siblings}
            )
        name = path.removeprefix("/org/name/resolve/").partition("/")[2]
        if name not in self.files:
            return httpx2.Response(404)
        self.downloaded.add(name)
        data = self.files[name]
        headers = {"X-Repo-Commit": COMMIT, "ETag": hashlib.sha256(data).hexdigest()}
        return httpx2.Response(200, headers=headers, content=data)

    def session(self) -> requests.Session:
        def send(request: requests.PreparedRequest, **_: object) -> requests.Response:
            try:
                answer = self.answer(httpx2.Request(request.method, request.url))
            except httpx2.ConnectError as error:
                raise requests.ConnectionError(str(error)) from None
            response = requests.Response()
            response.request, response.url = request, request.url
            response.status_code, response.raw = answer.status_code, io.BytesIO(answer.content)
            response.headers.update(answer.headers)
            return response

        session = requests.Session()
        session.send = send
        return session


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    mock = Hub()
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
    if USES_REQUESTS:
        huggingface_hub.configure_http_backend(mock.session)
        yield mock
        huggingface_hub.configure_http_backend()
        return
    huggingface_hub.set_client_factory(
        lambda: httpx2.Client(transport=httpx2.MockTransport(mock.answer))
    )
    yield mock
    huggingface_hub.set_client_factory(_http.default_client_factory)
