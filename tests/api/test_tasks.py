"""``embed``, ``classify`` and published models, against a publisher that computes by itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import trio
from PIL import Image

from p2pfleet import Client, Job, JobWarning, P2pfleetError, open_client
from p2pfleet.models import ModelSource
from tests.api.lone_computer import LoneComputer
from tests.tasks.tiny import (
    pair_logits,
    pair_model,
    picture_model,
    sigmoid,
    text_model,
    tokens_of,
    unit,
)

TEXTS = ["red", "cat dog blue", "green cat", "dog"]
VECTORS = np.stack([unit(tokens_of(text).mean(0)) for text in TEXTS])

pytestmark = pytest.mark.filterwarnings("ignore:.* has no modules.json")


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return text_model(tmp_path / "tiny")


def test_embed_returns_vectors_in_input_order_and_warns_of_gaps(
    client: Client, computers: list[LoneComputer], model: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    bounds = []
    with pytest.warns(JobWarning, match="item 4: the text is empty") as caught:
        found = client.embed(model, [*TEXTS, ""], quorum=3, progress=True, on_bound=bounds.append)
    assert caught[0].filename == __file__
    assert found.dtype == np.float32
    np.testing.assert_allclose(found, [*VECTORS, [np.nan] * 4], atol=1e-5)
    job = computers[0].new_jobs[-1]
    assert (job.draft.manifest.name, job.draft.terms()["quorum"]) == ("embed tiny", 3)
    assert job.draft.names[0] == "item 000000, row 2"
    assert job.fetched, "or its disk space would never be reclaimed"
    told = capsys.readouterr().err
    assert "5 rows read" in told
    (bound,) = bounds
    assert (bound.units, bound.executed, bound.wrong_share_max) == (4, 4, 0)
    assert bound.sentence in told


def test_a_failed_unit_is_reported_and_the_others_are_kept(client: Client, model: Path) -> None:
    path = model / "tokenizer.json"
    path.write_text(path.read_text().replace('"red": 5', '"red": 99'))
    with pytest.warns(JobWarning, match="1 of 4 rows have no result; .* index 0.* job show"):
        found = client.embed(model, TEXTS)
    np.testing.assert_allclose(found, [[np.nan] * 4, *VECTORS[1:]], atol=1e-5)


def test_classify_names_files_labels_and_errors(client: Client, tmp_path: Path) -> None:
    folder = tmp_path / "photos"
    folder.mkdir()
    Image.new("RGB", (30, 20), (0, 128, 255)).save(folder / "a.png")
    (folder / "b.png").write_text("no picture")
    Image.new("RGB", (20, 30), (255, 60, 0)).save(folder / "c.jpg")
    with pytest.warns(JobWarning, match=r"b\.png"):
        sky, broken, fire = client.classify(picture_model(tmp_path / "m", batch=1), folder, top=2)
    assert (sky.file, sky.labels, sky.error) == ("a.png", ("blue", "green"), None)
    assert sky.score == pytest.approx(0.889, abs=1e-3)
    assert (fire.label, broken.label, broken.scores) == ("red", None, ())
    assert "not a picture" in str(broken.error)


def test_both_clients_rerank_and_mark_a_missing_text(client: Client, tmp_path: Path) -> None:
    model = pair_model(tmp_path / "m", ["LABEL_0"])
    expected = [sigmoid(pair_logits(query, "cat")[0]) for query in ("red", "dog")]
    with pytest.warns(JobWarning, match="item 2"):
        found = client.rerank(model, [("red", "cat"), ("dog", "cat"), ("red", None)])
    np.testing.assert_allclose(found, [*expected, np.nan], atol=1e-5)

    async def main() -> Any:
        async with open_client() as opened:
            frame = pd.DataFrame({"b": ["cat", "cat"], "a": ["red", "dog"]})
            return await opened.rerank(model, frame, query="a", passage="b")

    np.testing.assert_allclose(trio.run(main), expected, atol=1e-5)


def test_chunks_say_where_they_are(client: Client, model: Path, tmp_path: Path) -> None:
    with pytest.warns(JobWarning, match="no modules.json"):
        found = client.embed(model, ["red", "cat dog blue"], max_tokens=4, chunk=True)
    assert found[["document", "start", "end"]].tolist() == [(0, 0, 3), (1, 0, 7), (1, 8, 12)]
    vectors = [unit(tokens_of(text).mean(0)) for text in ("red", "cat dog", "blue")]
    np.testing.assert_allclose(found["embedding"], vectors, atol=1e-5)
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/a.txt").write_text("\ncat dog blue\n")
    parts = client.classify(
        pair_model(tmp_path / "nli", ["contradiction", "entailment"]), tmp_path / "texts",
        labels=["red", "green"], template="{}", max_tokens=6, chunk=True,
    )  # fmt: skip
    assert [(one.file, one.start, one.end) for one in parts] == [("a.txt", 1, 8), ("a.txt", 9, 13)]
    assert parts[1].label == max(("red", "green"), key=lambda one: pair_logits("blue", one)[1])


def test_the_trio_client_has_both_tasks(computers: list[LoneComputer], tmp_path: Path) -> None:
    encoder, classifier = text_model(tmp_path / "e"), text_model(tmp_path / "c", pooled="logits")

    async def main() -> tuple[Any, Any]:
        async with open_client() as opened:
            frame = pd.DataFrame({"text": TEXTS})
            return (
                await opened.embed(encoder, frame, on_bound=bounds.append),
                await opened.classify(classifier, TEXTS, on_bound=bounds.append),
            )

    bounds = []
    vectors, classes = trio.run(main)
    assert [(bound.units, bound.confidence) for bound in bounds] == [(4, 0.95)] * 2
    np.testing.assert_allclose(vectors, VECTORS, atol=1e-5)
    assert [one.label for one in classes] == ["abcd"[tokens_of(t)[1].argmax()] for t in TEXTS]


def test_a_doubtful_header_gives_a_warning_until_it_is_given(
    client: Client, model: Path, tmp_path: Path
) -> None:
    (path := tmp_path / "t.csv").write_text("\n".join(TEXTS))
    with pytest.warns(JobWarning, match=r"'red'.*header='none'"):
        client.embed(model, path, strict=True)
    found = client.embed(model, path, header="none", strict=True)
    np.testing.assert_allclose(found, VECTORS, atol=1e-5)


def test_mistakes_name_the_argument(client: Client, model: Path) -> None:
    with pytest.raises(P2pfleetError, match=r"^top cannot be 0"):
        client.classify(model, TEXTS, top=0)
    with pytest.raises(P2pfleetError, match=r"^max_tokens is 99"):
        client.embed(model, TEXTS, max_tokens=99)
    with pytest.raises(P2pfleetError, match="type bytes"):
        client.embed(b"onnx", TEXTS)  # type: ignore[arg-type]


def test_inputs_and_destinations_are_checked_before_a_download(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfleet.publishing.command.task_request.find_model", lambda *_: 1 / 0)
    monkeypatch.setattr("p2pfleet.api.files.resolve_model", lambda *_, **__: 1 / 0)
    (file := tmp_path / "a.wav").touch()
    with pytest.raises(P2pfleetError, match="does not exist"):
        client.embed("hf:org/tiny", tmp_path / "missing.csv")
    with pytest.raises(P2pfleetError, match=r"missing\.npy cannot be read"):
        client.publish(Job("hf:org/tiny", [tmp_path / "missing.npy"]))
    with pytest.raises(P2pfleetError, match=r"a\.wav is not a folder"):
        client.transcribe("hf:org/tiny", file, subtitles="srt", subtitles_dir=file / "new")


def test_a_job_takes_a_model_folder_and_a_data_frame(
    client: Client, computers: list[LoneComputer], tmp_path: Path
) -> None:
    frame = pd.DataFrame({"name": ["a", "b"], "input_ids": [[5, 6], [7, 8]]})
    job = client.publish(Job(text_model(tmp_path / "tiny", mask=False), frame))
    (result,) = job.results(final=True)
    np.testing.assert_array_equal(
        result.outputs["last_hidden_state"][1], tokens_of("blue cat")[1:3]
    )
    assert computers[0].jobs[job.id].draft.manifest.name == "tiny"


def test_submit_asks_the_hub_once_and_warns_once_of_a_conversion(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = ModelSource(text_model(tmp_path / "m", mask=False) / "model.onnx", "tiny")
    asked: list[str] = []

    def download(spec: str, **_: object) -> ModelSource:
        asked.append(spec)
        return source

    ids = np.array([[5]], np.int32)
    monkeypatch.setattr("p2pfleet.models.hub.download", download)
    with pytest.warns(JobWarning, match="int32") as caught:
        futures = [client.submit("hf:org/tiny", input_ids=ids) for _ in range(3)]
    assert (len(caught), asked) == (1, ["hf:org/tiny"])
    for future in futures:
        assert np.array_equal(future.result()["last_hidden_state"][0], tokens_of("red")[1:2])
