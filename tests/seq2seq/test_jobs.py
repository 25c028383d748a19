"""Encoder-decoder models on real nodes."""

from __future__ import annotations

import pytest

from p2pfleet import Client, JobWarning
from tests.seq2seq.models import expected
from tests.seq2seq.network import two_classes_and_a_cheat, with_a_cheat
from tests.support.models.processors import here, older_cpu

__all__ = ["older_cpu"]

pytestmark = pytest.mark.e2e


def column(rows, name):
    return [row[name] for row in rows]


@pytest.mark.filterwarnings("ignore:.*(the token limit cut|the choices hold|have characters)")
def test_the_client_translates_chooses_and_samples(models):
    with Client.local() as client:
        for name in ("marian", "nllb"):
            options, rows = expected(models, name).values()
            found = client.generate(
                models / name, column(rows, "text"), exact=name == "nllb", **options
            )
            assert [one.text.strip() for one in found] == [one["answer"].strip() for one in rows]
        texts = ["the river rose", "a"]
        with pytest.warns(JobWarning, match="in 2 of 2 answers, the token limit cut"):
            client.generate(models / "bart", texts, max_tokens=2)
        chosen = client.generate(models / "t5", texts, choices=["river", "old mill"])
        (alone,) = client.generate(models / "t5", ["a"], choices=["river", "old mill"], exact=True)
        sampled = client.generate(models / "bart", texts[:1], temperature=1, n=3)
    assert {one.text for one in chosen} <= {"river", "old mill"}
    assert chosen[1].probabilities == pytest.approx(alone.probabilities, rel=0.01)
    assert chosen[0].probabilities != pytest.approx(alone.probabilities, rel=0.1)
    assert len({one.text for one in sampled}) == 3


@here
def test_two_classes_agree_and_cheats_are_caught(models, tmp_path, older_cpu):
    rows, source = expected(models, "bart")["rows"], tmp_path / "in.txt"
    source.write_text("\n".join(column(rows, "text")), "utf-8")
    with two_classes_and_a_cheat(tmp_path, older_cpu) as net:
        for cheat, more in ("no-rules", ()), ("other-source", ("--private",)):
            found = with_a_cheat(net, cheat, models / "bart", source, *more)
            assert column(found, "answer") == column(rows, "answer")
