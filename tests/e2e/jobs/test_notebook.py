"""The example notebook runs in a real kernel."""

import base64
import re
from pathlib import Path

import nbformat
import pandas as pd
import pytest
from nbclient import NotebookClient

from tests.tasks.tiny import text_model

pytestmark = pytest.mark.e2e
NOTEBOOK = Path(__file__).parents[3] / "nodes" / "publisher" / "label_reviews.ipynb"


def run(folder, text):
    """Return the labels of the notebook ``text``, in the order in which its reviews are written."""
    notebook = nbformat.reads(text, 4)
    NotebookClient(notebook, resources={"metadata": {"path": folder}}).execute()
    outputs = [one for cell in notebook.cells for one in cell.get("outputs", ())]
    (plot,) = (one.data["image/png"] for one in outputs if "image/png" in one.get("data", ()))
    (folder / "plot.png").write_bytes(base64.b64decode(plot))
    said = "".join(one.get("text", "") for one in outputs)
    print(said)
    assert "labels.parquet" in said
    assert not re.search("vote|volunteer|publisher", said)
    return pd.read_parquet(folder / "labels.parquet").sort_index()["label"]


def test_with_a_tiny_model(tmp_path):
    text_model(tmp_path / "model", pooled="logits")
    labels = run(tmp_path, re.sub(r"hf:[\w/-]+", "model", NOTEBOOK.read_text()))
    assert list(labels.isna()) == [at == 5 for at in range(10)]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_as_it_is_written(tmp_path):
    assert "".join(run(tmp_path, NOTEBOOK.read_text()).fillna("-").str[0]) == "PNPNP-NPPN"
