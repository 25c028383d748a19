"""The rows, interrupted tasks and uncollected results of a release are not computed again."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet import Client
from p2pfleet.adapters.control.client import ControlClient
from tests.archives import extract
from tests.compat.interrupted import COLOURS, PLACEHOLDER, computed_units, environment
from tests.compat.released import DATA, check_scores, machine_paths, set_clock
from tests.compat.releases import PREVIOUS, since
from tests.compat.stored_tasks import (
    ADDED,
    CASES,
    DETACHED_PROMPTS,
    EMBED,
    ENDS,
    GENERATE,
    MANY_PROMPTS,
    MAX_TOKENS,
    OUTPUT,
    PROMPTS,
    TEXTS,
    Facts,
    read_rows,
    relocate,
    run,
    write_input,
)
from tests.generation.tiny_model import expected, tokenizer
from tests.support.waiting import wait_until
from tests.tasks.tiny import tokens_of, unit

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]

EDITED = ["dog dog", *reversed(TEXTS)]
"""With one new row. The other order rules out that a whole job is merely resumed."""
MEAN = "--pooling mean"
"""The releases guessed it. With this upgrade step, their rows are reused."""
DAY_NS = 86_400 * 10**9
AT_THAT_TIME = """
import sys, pytest
from p2pfleet.cli.main import main
from tests.compat.released import set_clock

set_clock(pytest.MonkeyPatch(), int(sys.argv.pop()))
main()
"""

Enter = Callable[[str], Facts]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(x, marks=() if x == PREVIOUS else pytest.mark.long) for x in since("0.5.0")
    ],
)
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def unpacked(release: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("stored")
    extract((DATA / release / "tasks" / "stored.tar.xz").read_bytes(), folder)
    for path in filter(Path.is_dir, folder.rglob("*")):
        path.chmod(0o700)
    return folder


@pytest.fixture
def enter(release: str, unpacked: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Enter:
    """Give a function that moves into a copy of a case's folder, a day after it was written."""

    def enter(case: str) -> Facts:
        monkeypatch.chdir(folder := shutil.copytree(unpacked / case, tmp_path / case))
        for name, value in environment(folder).items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("P2PFLEET_TEST_RECORDS")
        relocate(folder, PLACEHOLDER, os.getcwd())
        facts = json.loads(Path("facts.json").read_text())
        assert facts["version"].removesuffix(".dev0") == release
        set_clock(monkeypatch, facts["written_ns"] + DAY_NS)
        return facts

    return enter


def reused_and_computed(line: str) -> tuple[int, int]:
    """Run a task and verify its table. Return the reused rows and the computed units."""
    with computed_units() as computed:
        done = run(f"{line} {OUTPUT}")
    assert run("verify rows.jsonl")["verified"]
    assert "kept" not in done, "the release's own output was taken for the user's file"
    return done["reused"], len(computed)


def check_vectors(found: Any, texts: Sequence[str]) -> None:
    np.testing.assert_allclose(found, [unit(tokens_of(text).mean(0)) for text in texts], atol=1e-4)


def check_answers(rows: Sequence[dict[str, Any]], max_tokens: int = MAX_TOKENS) -> None:
    for row in rows:
        tokens = expected(Path("model"), row["text"], max_tokens, ENDS)
        assert row["answer"] == tokenizer().decode([one for one in tokens if one not in ENDS])
        assert row["finish_reason"] == ("stop" if tokens[-1] in ENDS else "length")


def check_that_it_goes_on(facts: Facts, total: int) -> None:
    """Repeat an interrupted command of ``total`` units."""
    with computed_units() as computed:
        done = run(facts["command"])
    assert 0 < facts["finished"] <= facts["computed"] < total
    assert total - facts["computed"] <= len(computed) <= total - facts["finished"]
    assert (done["resumed"], done["job"]["id"]) == (True, facts["job"])
    assert run("verify rows.jsonl")["verified"]


def column(name: str) -> list[Any]:
    return [row[name] for row in read_rows()]


def test_the_archive_names_no_path_of_the_machine_that_wrote_it(
    release: str, unpacked: Path
) -> None:
    lacking = {case for later in since(release)[1:] for case in ADDED.get(later, ())}
    assert {path.name for path in unpacked.iterdir()} == CASES.keys() - lacking
    assert machine_paths(unpacked) == []


@pytest.mark.parametrize(
    ("case", "option"), [("local-embed", "--local"), ("project", "--own-cores 1 --audit 0")]
)
def test_only_a_new_text_is_embedded(enter: Enter, case: str, option: str) -> None:
    enter(case)
    write_input(EDITED)
    assert reused_and_computed(f"{EMBED} {MEAN} {option}") == (len(TEXTS), 1)
    check_vectors(column("embedding"), EDITED)


def test_volunteers_rows_with_too_few_audits_are_computed_again(enter: Enter) -> None:
    enter("project")
    write_input(EDITED)
    basis = run(f"{EMBED} {MEAN} --own-cores 1 {OUTPUT}")["basis"]
    assert (basis["rows"]["own"], basis["wrong_share_max"]) == (len(EDITED), 0)
    check_vectors(column("embedding"), EDITED)


@pytest.mark.parametrize("case", ["local-generate", "local-dated"])
def test_whole_and_cut_answers_are_reused_under_the_same_limit(enter: Enter, case: str) -> None:
    enter(case)
    answers, reasons = column("answer"), column("finish_reason")
    assert case == "local-dated" or set(reasons) == {"stop", "length"}
    write_input(["x", *reversed(PROMPTS)])
    assert reused_and_computed(f"{GENERATE} --local") == (len(PROMPTS), 1)
    assert (column("answer")[:0:-1], column("finish_reason")[:0:-1]) == (answers, reasons)


def test_python_embeds_only_a_new_text(
    enter: Enter, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    released = enter("python")["vectors"]
    monkeypatch.setattr(sys, "argv", ["script.py"])
    with computed_units() as computed, Client.local() as client:
        vectors = client.embed("model", EDITED, pooling="mean", progress=True)
    assert re.search(rf"reus\D*{len(TEXTS)}\b|\b{len(TEXTS)}\D*reus", capfd.readouterr().err)
    assert len(computed) == 1
    assert vectors[:0:-1].tolist() == released
    check_vectors(vectors, EDITED)


@pytest.mark.parametrize("case", ["interrupted-local", "interrupted-project"])
def test_an_interrupted_task_computes_no_finished_row_again(enter: Enter, case: str) -> None:
    check_that_it_goes_on(enter(case), len(MANY_PROMPTS))
    assert column("text") == MANY_PROMPTS
    check_answers(read_rows()[::19])


@pytest.mark.parametrize("release", since("0.6.0"), indirect=True)
def test_a_task_with_a_priority_and_a_description_goes_on(enter: Enter) -> None:
    check_that_it_goes_on(enter("interrupted-described"), len(MANY_PROMPTS))
    assert column("text") == MANY_PROMPTS
    check_answers(read_rows()[::19])


@pytest.mark.parametrize("release", since("0.6.0"), indirect=True)
@pytest.mark.parametrize("case", ["parts", "parts-described"])
def test_an_interrupted_task_in_parts_goes_on(enter: Enter, case: str) -> None:
    check_that_it_goes_on(enter(case), len(COLOURS))
    check_scores(column("score"))


@contextmanager
def running(folder: Path, now_ns: int) -> Iterator[None]:
    words = [sys.executable, "-c", AT_THAT_TIME, "run", "--data-dir", folder, str(now_ns)]
    with subprocess.Popen(words) as host:
        try:
            wait_until("the node answers", lambda: host.poll() or ControlClient(folder).alive())
            assert host.poll() is None
            yield
        finally:
            host.terminate()


@pytest.mark.parametrize(
    ("release", "case"),
    [(one, "closed") for one in since("0.7.0")]
    + [pytest.param(one, "hosted", marks=pytest.mark.long) for one in since("0.5.0")],
    indirect=["release"],
)
def test_an_upgraded_host_delivers_the_results_of_volunteers_who_have_left(
    enter: Enter, case: str
) -> None:
    facts = enter(case)
    with running(Path("host-0").absolute(), facts["written_ns"] + DAY_NS):
        run(f"job results {facts['job']} {OUTPUT} --data-dir laptop")
    check_vectors(column("embedding"), TEXTS)
    checked = run("verify rows.jsonl --data-dir laptop")
    assert (checked["verified"], checked["voters"]) == (True, 2)
    assert (checked["basis"]["own"], checked["basis"]["wrong"]) == (0, 0)


@pytest.mark.parametrize("release", since("0.7.0"), indirect=True)
@pytest.mark.long
@pytest.mark.parametrize("case", ["closed-unfinished", "hosted-unfinished"])
def test_upgraded_volunteers_finish_a_detached_task_and_repeat_no_certified_row(
    enter: Enter, case: str
) -> None:
    facts = enter(case)
    with ExitStack() as stack:
        for name in ("host-0", "ann", "bob"):
            stack.enter_context(running(Path(name).absolute(), facts["written_ns"] + DAY_NS))
        view = partial(ControlClient(Path("host-0")).call, "job", job=facts["job"])
        units = len(DETACHED_PROMPTS)
        wait_until("all rows are certified", lambda: view()["certified"] == units, 600)
        executed = [run(f"status --data-dir {name}")["executed"] for name in ("ann", "bob")]
        run(f"job results {facts['job']} {OUTPUT} --data-dir laptop")
    assert 0 < min(executed) <= max(executed) <= units - facts["finished"]
    assert column("text") == DETACHED_PROMPTS
    check_answers(read_rows()[::59])
    assert run("verify rows.jsonl --data-dir laptop")["basis"]["own"] == 0


def test_a_higher_limit_computes_only_the_cut_answers(enter: Enter) -> None:
    enter("local-generate")
    assert column("finish_reason").count("stop") == 3
    assert reused_and_computed(f"{GENERATE} --local --max-tokens 8") == (3, len(PROMPTS) - 3)
    check_answers(read_rows(), 8)


def test_another_table_gets_the_date_of_the_kept_answers(enter: Enter) -> None:
    enter("local-dated")
    write_input(["x", *PROMPTS], "export.csv")
    line = GENERATE.replace("input.csv", "export.csv")
    assert reused_and_computed(f"{line} --local") == (len(PROMPTS), 1)


def test_the_command_reuses_the_rows_of_python(enter: Enter) -> None:
    enter("python")
    write_input(EDITED)
    assert reused_and_computed(f"{EMBED} {MEAN} --local") == (len(TEXTS), 1)
    check_vectors(column("embedding"), EDITED)
