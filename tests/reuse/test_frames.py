"""A pandas frame comes back as it went in. ``FRAME_SEEDS=200`` draws that many."""

import os

import numpy as np
import pandas as pd
import pytest
from pandas.testing import assert_frame_equal
from pyarrow.dataset import dataset

from p2pfleet import Client, JobWarning, P2pfleetError
from p2pfleet.tables.outputs.output_guard import claimed
from tests.generation.tiny_model import write_model
from tests.properties.frames import random_frame
from tests.reuse.commands import assert_right, command
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]

SEEDS = int(os.environ.get("FRAME_SEEDS", "3"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny.text_model(tmp_path_factory.mktemp("frames") / "model")


@pytest.fixture(scope="module")
def client():
    with Client.local() as local:
        yield local


def assert_comes_back(found, given):
    assert_frame_equal(found.drop(columns=["embedding", "error"]), given, check_exact=True)
    has_text = given["text"].notna().to_numpy()
    assert (found["error"].isna().to_numpy() == has_text).all()
    assert_right(np.stack(found["embedding"][has_text].to_numpy()), given["text"][has_text])


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_random_frame_keeps_its_index_its_types_and_its_rows(seed, client, model, tmp_path):
    given, source, output = random_frame(seed), tmp_path / "in.parquet", tmp_path / "out.parquet"
    found = client.embed(model, given, column="text", output=output, as_frame=True)
    assert_comes_back(found, given)
    assert_comes_back(pd.read_parquet(output), given)
    given.to_parquet(source)
    if seed % 4:  # the same code as the command's, without its start
        client.embed(model, source, column="text", output=output)
    else:
        command("embed", model, source, "--column", "text", "--output", output, "--local")
    assert_comes_back(pd.read_parquet(output), given)


def test_a_frame_also_keeps_what_parquet_cannot_hold(client, model):
    given = pd.DataFrame(index=pd.date_range("2027-01-01", periods=3, unit="s"))
    given["text"] = pd.Series(["red", None, "cat"], given.index, object)
    given["stars"] = pd.Categorical([5, 1, 5], [5, 3, 1], ordered=True)
    given["band"], given[7] = pd.cut([1, 2, 3], 2), [[1], [], [2, 3]]
    given["mixed"] = [1, "two", {"three": 3}]
    assert_comes_back(client.embed(model, given, column="text", as_frame=True), given)
    found = client.embed(model, given["text"][::-1], limit=2, as_frame=True)
    assert list(found.index) == list(given.index[:0:-1])


def test_chunks_repeat_the_index_and_long_ids_stay_exact(client, model):
    given = pd.DataFrame({"text": ["red cat " * 7, None, "dog"]})
    assert list(client.embed(model, given, chunk=True, as_frame=True).index) == [0, 0, 1, 2]
    rows = [{"id": 2**60 + 1, "text": "red", "error": "mine"}, {"text": "dog"}]
    found = client.embed(model, rows, column="text", as_frame=True)
    assert (found["id"].dtype, found["id"][0]) == ("Int64", 2**60 + 1)
    found = client.embed(model, pd.DataFrame(rows), column="text", as_frame=True)
    assert (found["input_error"][0], found["error"].count()) == ("mine", 0)


def test_several_answers_repeat_the_index(client, tmp_path):
    given = pd.DataFrame({"prompt": ["Hi", None, "Ho"], "choice": [1, 2, 3]}, [8, 5, 2])
    for n in 1, 2:
        options = {"column": "prompt", "n": n, "max_tokens": 2, "as_frame": True}
        found = client.generate(write_model(tmp_path), given, **options)
        assert found["prompt"].equals(given["prompt"].repeat(n))


def test_a_column_that_becomes_text_is_named(client, model, tmp_path):
    for stars in 1, "many":
        pd.DataFrame({"text": ["red"], "stars": [stars]}).to_parquet(tmp_path / f"{stars}.parquet")
    with pytest.warns(JobWarning, match="'stars' becomes text"):
        client.embed(model, tmp_path, column="text", as_frame=True)


def test_a_call_treats_its_output_as_the_command_does(client, model, tmp_path):
    (source := tmp_path / "in.csv").write_text("text\nred\ndog\n")
    for _ in range(2):
        assert len(client.embed(model, tmp_path, column="text", output=tmp_path / "out.csv")) == 2
    with pytest.raises(P2pfleetError, match="overwrite an input"):
        client.embed(model, source, output=source)
    with pytest.raises(P2pfleetError, match="a file of the dataset"):
        client.embed(model, dataset(tmp_path, format="csv"), output=tmp_path / "out.csv")
    with claimed(tmp_path / "out.csv"), pytest.raises(P2pfleetError, match="is writing"):
        client.embed(model, source, output=tmp_path / "out.csv")
