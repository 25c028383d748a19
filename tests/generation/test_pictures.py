"""Pictures in the decoding loop, in the trial, and on volunteers."""

from __future__ import annotations

import json
import zlib
from contextlib import closing

import msgspec
import numpy as np
import pandas as pd
import pytest
from PIL import Image

from p2pfleet import Client
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.needs import PICTURES
from p2pfleet.core.rules.tabs import GPU_ACCEPTS
from p2pfleet.core.wire.generation import PackedTile, prompt_bundle
from p2pfleet.publishing.node.submit.generation.trial import Prompts
from p2pfleet.publishing.node.submit.items import Sample
from p2pfleet.sandbox.inside.generation.answer import Answer
from p2pfleet.sandbox.inside.generation.names import PIXELS, SEEN
from p2pfleet.sandbox.inside.generation.pictures import loop_period, pack, with_pictures
from p2pfleet.sandbox.inside.generation.sampling import Sampling
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.sandbox.inside.work import count
from p2pfleet.tables.inputs.bundle_file import SUFFIX, BundleWriter
from tests.e2e.local import document, finished, p2pfleet
from tests.e2e.small_network import small_network
from tests.fuzz import pictures as fuzz
from tests.generation.networks import answers, volunteer
from tests.generation.seeing import expected, pixels, prompt, seeing, unit, write_seeing
from tests.generation.tiny import LAYOUTS, WIDTH, Plain, decoder, prepared, tokens_of
from tests.support.generation.groups import Grouped
from tests.support.generation.jobs import paused, penalised
from tests.support.generation.loop import Loop
from tests.support.waiting import wait_until

CASES = [[pixels(1)], [pixels(2)], [pixels(1), pixels(3, 1)], [pixels(3, 1)], [pixels(1)] * 2]
DECODING = Decoding(12)


@pytest.fixture(scope="module")
def right():
    found = list(map(expected, CASES))
    assert len(set(map(tuple, found))) == len(CASES)
    return found


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_picture_gets_its_own_answer_alone_in_a_group_and_from_a_draft(layout, right):
    model, inputs = prepared(seeing(layout)), list(map(unit, CASES))
    loop = Loop(model)
    assert [tokens_of(loop(one)) for one in inputs] == right
    assert list(map(tokens_of, Grouped(model)(inputs * 2))) == right * 2
    assert [tokens_of(loop(one, right[0])) for one in inputs] == right


def test_a_model_that_sees_answers_a_text_as_before():
    found = Loop(prepared(seeing()))(prompt_bundle([5, 6, 7], 12))
    assert tokens_of(found) == Plain(decoder()).greedy([5, 6, 7], 12)


def test_equal_tiles_are_encoded_once(monkeypatch):
    loop, encoded = Loop(seeing()), []
    run = loop.model._engine.run

    def counting(names, feeds):
        encoded.extend([SEEN] if names == [SEEN] else [])
        return run(names, feeds)

    monkeypatch.setattr(loop.model._engine, "run", counting)
    loop(unit([pixels(1)] * 3))
    assert encoded == [SEEN]


GOOD = PackedTile(3, 4, 0, (16, 16, 3), pack(pixels(1)))


@pytest.mark.parametrize(
    ("tiles", "reason"),
    [
        ([GOOD._replace(shape=(2**15, 2**15, 3))], "the limit is"),
        ([GOOD._replace(data=zlib.compress(bytes(2**27)))], "do not fit its shape"),
        ([GOOD._replace(data=GOOD.data[:-3])], "do not fit its shape"),
        ([GOOD._replace(data=GOOD.data + b"x")], "do not fit its shape"),
        ([GOOD._replace(shape=(16, 24, 2))], "channels"),
        ([GOOD._replace(first=7)], "outside its prompt"),
        ([GOOD._replace(first=-1)], "overlap"),
        ([GOOD, GOOD], "overlap"),
        ([GOOD._replace(tokens=3)], "gives"),
        ([GOOD._replace(grid=2)], "grid"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_pixel_bomb_or_a_wrong_tile_is_a_fault_of_the_input(tiles, reason):
    with pytest.raises(ModelError, match=reason) as raised:
        Loop(seeing())(prompt_bundle(prompt(1), 2, tiles=tiles))
    assert raised.value.kind == "input"


def test_a_model_without_an_encoder_takes_no_picture():
    with pytest.raises(ModelError):
        Loop(decoder())(unit(CASES[0]))


def test_mutated_pictures_end_in_an_answer_or_a_refusal():
    outcomes = fuzz.run(range(300))
    assert outcomes["answered"] > 10
    assert outcomes["input"] > 100


def test_the_text_after_a_grid_continues_from_its_longer_side():
    table = np.array([[1, 6, 3, 2, 2, 1, 1], [8, 2, 1, 2, 2, 1, 1]])
    tokens = with_pictures([4] * 11, table, np.zeros(2, np.uint8), has_planes=True)
    places = [np.add(tokens[at].offsets, at).tolist() for at in (1, 3, 4, 6, 8, 9)]
    assert places == [[1, 1, 1], [1, 1, 3], [1, 2, 1], [1, 2, 3], [5, 5, 5], [5, 6, 5]]
    assert tokens[9].shift + 10 == 7


@pytest.mark.parametrize(("shift", "length"), [(0, 3 + 512), (None, 900)])
def test_only_an_answer_to_a_picture_is_stopped_in_a_loop(shift, length):
    answer = Answer([1], 900, Sampling(0, 1, 0, 0), (), [], 0, shift=shift)
    while not answer.ended:
        done = len(answer.tokens)
        answer.extend(np.eye(20, dtype="f4")[10 + done if done < 3 else done % 7])
    assert len(answer.tokens) == length


def test_a_long_table_of_like_rows_is_no_loop():
    assert loop_period([cell for row in range(200) for cell in (1, row, 2, 0, 2, 0, 3)]) == 0


def test_the_encoder_counts_as_work_only_for_a_tile():
    shapes = {"input_ids": (1, 1), "attention_mask": (1, 1), "position_ids": (1, 1)}
    text = count(seeing(), shapes)
    assert text - count(decoder(), shapes) < 100
    assert count(seeing(), shapes | {PIXELS: (16, 16, 3)}) - text > 2 * WIDTH * 16 * 16 * 3


def test_placeholders_are_no_common_beginning_and_browsers_skip_pictures():
    prompts = Prompts(DECODING)
    for number, one in enumerate(CASES):
        prompts.add(Sample(number, "", unit(one)))
    assert prompts.common.tolist() == [5, 6, 7]
    assert (prompts.pictures.tokens, prompts.pictures.most_tokens) == (28, 8)
    assert prompts.needs == (PICTURES,)
    assert PICTURES not in GPU_ACCEPTS


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with small_network(tmp_path_factory.mktemp("pictures")) as network:
        for role in ("honest", "honest", "cheat"):
            volunteer(network, role)
        yield network


def publish(net, folder, **terms):
    (folder / "model.onnx").write_bytes(seeing("genai"))
    with closing(BundleWriter(folder / f"prompts{SUFFIX}")) as writer:
        for one in CASES:
            writer.add(unit(one), "")
    decoding = msgspec.to_builtins(DECODING)
    files = [folder / f"prompts{SUFFIX}"]
    return net.submit(folder / "model.onnx", files, decoding=decoding, quorum=2, **terms)


@pytest.mark.e2e
@pytest.mark.parametrize("cheat", ["no-encoder", "other-picture"])
def test_a_volunteer_that_does_not_look_is_caught(net, tmp_path, right, cheat):
    (*honest, crook), before = net.volunteers, net.records()
    with paused(*honest):
        job = publish(net, tmp_path, name=cheat, model_class=cheat, window_s=0.2)
        wait_until("it has answered", lambda: net.owner.client.call("job", job=job)["votes"] >= 5)
    assert finished(net.owner.client, job)["settled"] == len(CASES)
    assert answers(net, job, len(CASES)) == right
    assert penalised(net, before) == [crook]


@pytest.mark.e2e
def test_volunteers_read_a_private_folder_and_a_new_file_costs_only_its_pages(net, tmp_path):
    model, scans, out = write_seeing(tmp_path / "tiny"), tmp_path / "scans", tmp_path / "out.jsonl"
    pages, before = [Image.fromarray(pixels(seed)) for seed in range(5)], net.records()
    scans.mkdir()
    pages[0].save(scans / "a.pdf", save_all=True, append_images=pages[1:3])
    place = "--network", net.folder / "network.toml", "--data-dir", net.owner.data_dir

    def generate():
        terms = "--quorum", 2, "--own-cores", 0, "--private", "--max-tokens", 6
        done = p2pfleet(
            "generate", model, scans, "--prompt", "Read.", "--output", out, *terms, *place
        )
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in out.read_text().splitlines()], done.stderr

    first, _ = generate()
    pages[3].save(scans / "0.pdf", save_all=True, append_images=pages[4:])
    rows, said = generate()

    assert [(one["file"], one["page"]) for one in rows[1:3]] == [("0.pdf", 2), ("a.pdf", 1)]
    assert rows[2:] == first
    assert "reused: 3 prompts" in said
    jobs = net.owner.client.call("jobs")
    assert min(net.owner.client.call("job", job=one["id"])["volunteers"] for one in jobs) >= 2
    assert penalised(net, before) == []
    publisher = net.owner.client.call("status")["peer"]
    assert document("verify", out, "--publisher", publisher)["verified"]


@pytest.mark.e2e
def test_python_takes_pil_images_with_choices_and_with_a_schema(net, tmp_path):
    model = write_seeing(tmp_path / "tiny")
    pictures = [Image.fromarray(pixels(seed)) for seed in range(3)]
    schema = {"type": "object", "properties": {"a": {"type": "boolean"}}, "required": ["a"]}
    with Client(net.folder / "network.toml", net.owner.data_dir, quorum=2, own_cores=0) as client:
        chosen = client.generate(model, iter(pictures), prompt="Which?", choices=["x", "y"])
        filled = client.generate(model, pictures, prompt="Is {image} it?", schema=schema)
    assert len({one.probabilities["x"] for one in chosen}) == 3
    assert [type(one.parsed["a"]) for one in filled] == [bool] * 3


@pytest.mark.long
@pytest.mark.e2e
def test_python_matches_the_answers_for_pages_to_their_rows(net, tmp_path):
    model, pages = write_seeing(tmp_path / "tiny"), [Image.fromarray(pixels(n)) for n in range(3)]
    pages[0].save(book := str(tmp_path / "a.tif"), save_all=True, append_images=pages[1:2])
    pages[2].save(photo := str(tmp_path / "b.png"))
    frame = pd.DataFrame({"image": [book, photo]}, index=["book", "photo"])
    options = {"prompt": "{image}?", "choices": ["x", "y"], "longest_side": 16}
    with Client(net.folder / "network.toml", net.owner.data_dir, quorum=2, own_cores=0) as client:
        found = client.generate(model, [book, photo], n=2, **options)
        table = client.generate(model, frame, as_frame=True, **options)
    assert [(one.row, one.page) for one in found[::2]] == [(0, 1), (0, 2), (1, None)]
    assert list(table.index) == ["book", "book", "photo"]
