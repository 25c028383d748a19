"""The example ``train-lora`` on a tiny model. ``test_torch.py`` runs these cases."""

from __future__ import annotations

import csv
import json
import subprocess
import sys
from pathlib import Path

import peft
import pytest
import torch
import transformers

SCRIPT = Path(__file__).parents[2] / "testnet" / "jobs" / "train-lora" / "lora.py"
WORDS = {"fruit": ["apple", "pear", "plum"], "animal": ["cat", "dog"], "tool": ["saw"]}


def script(*words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, SCRIPT, *map(str, words), "--json"]
    return subprocess.run(command, capture_output=True, text=True, timeout=400, check=False)


@pytest.fixture
def table(tmp_path: Path) -> Path:
    rows = [
        f"{'the ' * count}{word},{name}\n"
        for name, words in WORDS.items()
        for word in words
        for count in range(5)
    ]
    (tmp_path / "table.csv").write_text("text,topic\n" + "".join(rows))
    return tmp_path / "table.csv"


def test_the_saved_adapter_is_the_trained_model(tmp_path: Path, table: Path) -> None:
    """The base has no pooler, so the adapter must bring that too."""
    base, output = tmp_path / "base", tmp_path / "output"
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the"]
    tokens += (word for words in WORDS.values() for word in words)
    tokenizer = transformers.BertTokenizer({one: place for place, one in enumerate(tokens)})
    tokenizer.save_pretrained(base)
    config = transformers.BertConfig(
        vocab_size=len(tokens), hidden_size=16, num_hidden_layers=1, num_attention_heads=2,
        intermediate_size=24, initializer_range=0.3,
    )  # fmt: skip
    torch.manual_seed(0)
    transformers.BertForMaskedLM(config).save_pretrained(base)

    done = script(
        table, "--label", "topic", "--model", base, "--rounds", 4, "--nodes", 2, "--output", output
    )

    assert done.returncode == 0, done.stderr
    losses = json.loads(done.stdout)["losses"]
    assert losses[-1] < losses[0]
    saved = transformers.AutoConfig.from_pretrained(output / "adapter")
    assert saved.id2label == dict(enumerate(sorted(WORDS)))
    fresh = transformers.AutoModelForSequenceClassification.from_pretrained(
        base, config=saved, use_kernels=False
    )
    module = peft.PeftModel.from_pretrained(fresh, output / "adapter").eval()
    rows = list(csv.DictReader((output / "held-out.csv").read_text().splitlines()))
    assert len(rows) == 6
    for row in rows:
        scores = module(**tokenizer(row["text"], return_tensors="pt")).logits[0].softmax(0)
        assert scores.max().item() == pytest.approx(float(row["torch_score"]), abs=1e-5)
        assert saved.id2label[int(scores.argmax())] == row["torch_label"]


def test_a_missing_column_is_named(tmp_path: Path, table: Path) -> None:
    done = script(table, "--output", tmp_path / "output")
    assert done.returncode == 2
    assert "no column 'label'; it has text, topic" in done.stderr
