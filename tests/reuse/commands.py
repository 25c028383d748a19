"""Run commands in this process, so that they see a test's patches."""

import csv
import json
from contextvars import Context
from itertools import product
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from tests.tasks import tiny

TEXTS = [" ".join(words) for words in product(tiny.WORDS[5:9], repeat=5)]


def invoke(*arguments):
    return Context().run(CliRunner().invoke, cli, list(map(str, arguments)), catch_exceptions=False)


def command(*arguments, code=0):
    """Return a command's JSON document, with what it printed besides as ``said``."""
    done = invoke(*arguments, "--json")
    assert done.exit_code == code, done.output
    found = json.loads(done.stdout)
    return found | {"said": done.stderr} if isinstance(found, dict) else found


def embed(texts, *options, output="out.parquet", code=0, table="in.csv"):
    with Path(table).open("w", newline="") as file:
        csv.writer(file).writerows([("id", "text"), *enumerate(texts)])
    options = "--column", "text", "--output", output, *options
    return command("embed", "model", table, *options, code=code)


def renew(node):
    """Give the data folder of a running ``node`` a new key. Return the old one's subfolder."""
    node.stop()
    before = command("identity", "renew", "--data-dir", node.data_dir)["identities"][0]["previous"]
    node.start()
    (aside,) = node.data_dir.glob(f"identity-{before[-8:]}-*")
    return aside


def vectors(file="out.parquet"):
    return pq.read_table(file)["embedding"].to_pylist()


def assert_right(found, texts):
    expected = [tiny.unit(tiny.tokens_of(text).mean(0)) for text in texts]
    np.testing.assert_allclose(found, expected, atol=1e-5)


def causes(done):
    """Return why a command says that it did not reuse rows."""
    return [note["cause"] for note in done["notes"] if note["kind"] == "not_reused"]
