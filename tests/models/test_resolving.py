"""Finding a model: a file, a folder, or a repository on a mock of the hub."""

from __future__ import annotations

import errno
import re
import subprocess
import sys
from pathlib import Path

import httpx2
import huggingface_hub
import pytest
from huggingface_hub import constants

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models import hub_spec, read_model, resolve_model
from tests.hostile.building import model
from tests.support.models.hub import USES_REQUESTS, Hub, hub
from tests.support.models.weights import computed, external

__all__ = ["hub"]


def refusal(spec: str | Path) -> str:
    with pytest.raises(P2pfleetError) as caught:
        read_model(resolve_model(spec).onnx)
    return str(caught.value)


def folder_with(folder: Path, *files: str) -> Path:
    for file in files:
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).touch()
    return folder


@pytest.mark.parametrize(
    ("files", "chosen"),
    [
        (("onnx/model.onnx", "onnx/model_q4.onnx", "model.safetensors"), "onnx/model.onnx"),
        (("model.onnx", "other.onnx"), "model.onnx"),
        (("resnet.onnx", "._resnet.onnx"), "resnet.onnx"),
    ],
)
def test_a_folder_gives_its_default_or_only_model(
    tmp_path: Path, files: tuple[str, ...], chosen: str
) -> None:
    source = resolve_model(folder_with(tmp_path / "bert", *files))

    assert (source.onnx, source.name) == (tmp_path / "bert" / chosen, "bert")


def test_companions_are_found_beside_the_model_and_then_in_its_root(tmp_path: Path) -> None:
    root = tmp_path / "bert"
    folder_with(root, "onnx/q4.onnx", "onnx/config.json", "config.json", "1_Pooling/config.json")
    (tmp_path / "outside.json").touch()

    source = resolve_model(root / "onnx" / "q4.onnx")

    assert source.file("config.json") == root / "onnx" / "config.json"
    assert source.file("1_Pooling/config.json") == root / "1_Pooling" / "config.json"
    assert source.file("tokenizer.json") is source.file("../outside.json") is None


def test_what_is_no_model_is_refused_with_the_way_on(tmp_path: Path) -> None:
    several = folder_with(tmp_path / "t5", "onnx/encoder.onnx", "onnx/decoder.onnx")
    weights = folder_with(tmp_path / "bert", "model.safetensors")

    assert "onnx/decoder.onnx, onnx/encoder.onnx" in refusal(several)
    for spec in (weights, weights / "model.safetensors"):
        assert f"p2pfleet convert {weights} bert-onnx" in refusal(spec)
    assert "pickle" in refusal(folder_with(tmp_path / "old", "pytorch_model.bin"))
    assert "p2pfleet convert" in refusal(folder_with(several, "model.safetensors"))
    assert "has no ONNX file" in refusal(tmp_path)
    assert "write hf:org/name" in refusal("org/name")


def test_only_the_model_its_side_files_and_its_companions_are_downloaded(hub: Hub) -> None:
    source = resolve_model("hf:org/name")

    assert computed(source.onnx) == [2, 3, 4, 5]
    assert source.name == "name"
    assert source.file("1_Pooling/config.json") is not None
    assert hub.downloaded == hub.files.keys() - {"onnx/small.onnx", "model.safetensors"}


@pytest.mark.parametrize("spec", ["hf:org/name/onnx/small.onnx", "hf:org/name@v2/small.onnx"])
def test_a_download_is_used_again_without_a_network(hub: Hub, spec: str) -> None:
    source = resolve_model(spec)
    hub.reachable = False

    assert resolve_model(spec) == source
    assert computed(source.onnx) == [-1] * 4
    for other in ("hf:org/name", "hf:org/name@v3/small.onnx"):
        assert "not in the cache" in refusal(other)


def test_a_partial_cache_is_not_used_while_the_hub_is_down(hub: Hub) -> None:
    for file in ("onnx/small.onnx", "tokenizer.json"):
        huggingface_hub.hf_hub_download("org/name", file)  # by another program
    hub.reachable = False
    assert "list of its files is not in the cache" in refusal("hf:org/name/small.onnx")

    hub.reachable = True
    resolve_model("hf:org/name/small.onnx").file("1_Pooling/config.json").unlink()
    hub.reachable = False
    assert "1_Pooling/config.json is not in the cache" in refusal("hf:org/name/small.onnx")


def test_a_rate_limit_is_waited_out(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr("time.sleep", waits.append)
    hub.limited = 2

    assert computed(resolve_model("hf:org/name").onnx) == [2, 3, 4, 5]
    assert len(waits) == 2
    assert min(waits) >= (1 if USES_REQUESTS else 7)  # that client ignores Retry-After


def test_a_download_without_progress_leaves_later_bars_on(
    hub: Hub, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TQDM_POSITION", "-1")  # shows bars without a terminal
    for module in (constants, sys.modules["huggingface_hub.utils.tqdm"]):
        monkeypatch.setattr(module, "HF_HUB_DISABLE_PROGRESS_BARS", None, raising=False)
    resolve_model("hf:org/name", progress=False)
    assert capsys.readouterr().err == ""
    resolve_model("hf:org/name/small.onnx", progress=True)
    assert "small.onnx" in capsys.readouterr().err


@pytest.mark.parametrize("spec", ["hf:name", "https://huggingface.co/org/name"])
def test_a_short_name_and_an_address_name_the_same_model(hub: Hub, spec: str) -> None:
    assert resolve_model(spec) == resolve_model("hf:org/name")


@pytest.mark.parametrize(
    ("address", "spec"),
    [
        ("https://huggingface.co/gpt2/tree/main", "hf:gpt2@main"),
        ("huggingface.co/org/name/?library=transformers", "hf:org/name"),
        ("https://hf.co/org/name#usage", "hf:org/name"),
        ("https://hf.co/org/name/blob/v2/README.md", "hf:org/name@v2"),
        ("https://hf.co/org/name/tree/main/large", "hf:org/name@main/large"),
        ("hf.co/o/n/resolve/refs%2Fpr%2F1/a.onnx?download=true", "hf:o/n@refs%2Fpr%2F1/a.onnx"),
        ("https://huggingface.co.example/org/name", None),
    ],
)  # fmt: skip
def test_a_pasted_address_keeps_its_revision_and_file(address: str, spec: str | None) -> None:
    assert hub_spec(address) == spec


def test_a_model_cannot_make_the_publisher_fetch_from_outside_its_folder(hub: Hub) -> None:
    hub.files["onnx/model.onnx"] = model([], {"w": external("../model.safetensors")})

    assert "outside the model's folder" in refusal("hf:org/name")
    assert "model.safetensors" not in hub.downloaded


@pytest.mark.parametrize("at", ["/api/", "/resolve/"], ids=["listing", "file"])
@pytest.mark.parametrize(
    ("status", "code", "said", "expected"),
    [
        (401, "RepoNotFound", "Invalid username or password.", "private model.*HF_TOKEN"),
        (404, "", "", "Check the spelling"),
        (401, "GatedRepo", "You must be authenticated", "Accept its terms at .*/org/name"),
        (403, "GatedRepo", "Your request is awaiting a review", "gated.*awaiting a review"),
        (404, "RevisionNotFound", "", "no revision 'v9'"),
        (401, "", "Invalid credentials in Authorization header", "not accept your token"),
        (401, "", 'User Access Token "laptop" is expired', "not accept your token.*expired"),
        (403, "", "Please enable access to public gated repositories", "enable access.*Your token"),
        (403, "", "Access to this resource is disabled.", "disabled.*another model"),
        (402, "EgressLimitReached", "You've downloaded 9 TB", "allowance.*9 TB"),
        (429, "", "", "limits your requests.*auth login"),
        (503, "", "", r"server error \(HTTP 503\).*later"),
        (407, "", "", "HTTP 407.*proxy"),
        (200, "", "", "not that of a hub"),
    ],
)
def test_a_refusal_of_the_hub_is_explained(
    hub: Hub, monkeypatch: pytest.MonkeyPatch, at: str, status: int, code: str, said: str,
    expected: str,
) -> None:  # fmt: skip
    monkeypatch.setattr("time.sleep", lambda _: None)
    headers = {"X-Error-Code": code, "X-Error-Message": said}
    hub.failure = at, lambda: httpx2.Response(status, headers=headers, html="<p>Sign in")

    text = refusal("hf:org/name@v9")

    assert re.search(expected, text), text
    assert "connection" not in text


@pytest.mark.parametrize(("status", "usable"), [(429, True), (503, True), (403, False)])
def test_an_earlier_download_is_used_unless_access_is_denied(
    hub: Hub, monkeypatch: pytest.MonkeyPatch, status: int, usable: bool
) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    source = resolve_model("hf:org/name")
    hub.failure = "/", lambda: httpx2.Response(status)

    if usable:
        assert resolve_model("hf:org/name") == source
    else:
        assert "denied" in refusal("hf:org/name")


def test_a_local_cause_is_named(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full() -> httpx2.Response:
        raise OSError(errno.ENOSPC, "No space left on device")

    hub.failure = "/resolve/", full
    assert re.search("No space left.*HF_HOME", refusal("hf:org/name"))
    hub.reachable = False
    assert re.search("unreachable.*network connection", refusal("hf:org/name"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert re.search("offline mode.*unset HF_HUB_OFFLINE", refusal("hf:org/name"))


def test_the_advised_login_works_without_the_environment_on_the_path(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.failure = "/", lambda: httpx2.Response(403)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_TOKEN", "hf_old")
    assert "auth login" not in refusal("hf:org/name")  # the variable would override it
    monkeypatch.delenv("HF_TOKEN")

    command = refusal("hf:org/name").rpartition("log in with: ")[2]

    done = subprocess.run(f"{command} --help", shell=True, capture_output=True, check=True)
    assert b"--token" in done.stdout


@pytest.mark.parametrize(
    ("spec", "revision", "file"),
    [
        ("hf://org/name/", "main", "model.onnx"),
        ("hf://models/org/name", "main", "model.onnx"),
        ("hf://models/org/name@a%2Fb/onnx/small.onnx", "a/b", "small.onnx"),
        ("hf://org/name@refs/pr/3", "refs/pr/3", "model.onnx"),
        ("hf:org/name@refs/convert/v1.2/onnx/small.onnx", "refs/convert/v1.2", "small.onnx"),
        ("hf://org/name/onnx/a@1.onnx", "main", "a@1.onnx"),
        ("https://huggingface.co/org/name/tree/refs%2Fpr%2F3/onnx", "refs/pr/3", "model.onnx"),
        ("https://hf.co/org/name/blob/refs/pr/3/onnx/small.onnx", "refs/pr/3", "small.onnx"),
        ("https://HuggingFace.co/models/org/name/raw/v2/onnx/a%401.onnx", "v2", "a@1.onnx"),
        ("https://huggingface.co/org/name/commit/abc123", "abc123", "model.onnx"),
        ("https://huggingface.co/org/name/tree/", "main", "model.onnx"),
        ("http://127.0.0.1:1/hf/org/name/tree/v2", "v2", "model.onnx"),
    ],
)  # fmt: skip
def test_the_hubs_addresses_are_read_as_the_hub_reads_them(
    hub: Hub, monkeypatch: pytest.MonkeyPatch, spec: str, revision: str, file: str
) -> None:
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:1/hf/")
    hub.files["onnx/a@1.onnx"] = hub.files["onnx/small.onnx"]

    assert resolve_model(spec).onnx.name == file
    assert hub.revisions == [revision]


@pytest.mark.parametrize(
    ("spec", "kind"),
    [
        ("hf://datasets/org/name", "dataset"),
        ("hf://buckets/org/name/model.onnx", "bucket"),
        ("https://huggingface.co/spaces/org/name/tree/main", "space"),
        ("https://huggingface.co/papers/2502.02737", "paper"),
    ],
)
def test_an_address_of_something_else_is_refused_as_that(hub: Hub, spec: str, kind: str) -> None:
    assert f"names a {kind} " in refusal(spec)
    assert not hub.revisions


def test_a_wrong_name_is_refused_before_any_download(hub: Hub) -> None:
    assert "onnx/model.onnx, onnx/small.onnx" in refusal("hf:org/name/large.onnx")
    for spec in ("hf:", "hf:org/na me", "hf:org/name/../x.onnx", "hf:org/name@.."):
        assert "Write hf:org/name" in refusal(spec)
    hub.files = {"model.safetensors": b"weights"}
    assert "p2pfleet convert hf:org/name name-onnx" in refusal("hf:org/name")
    assert not hub.downloaded
