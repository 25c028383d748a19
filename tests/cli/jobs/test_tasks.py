"""``embed``, ``classify`` and ``--local``: options, outputs, and what reaches the node."""

from __future__ import annotations

import signal
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import trio

from p2pfleet.cli.jobs import publication
from p2pfleet.cli.jobs.local_network import _command_key
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.nodes import network_size
from p2pfleet.models import ModelSource
from p2pfleet.node.data_dir import join_network
from p2pfleet.publishing.command.single_file import JobResults
from p2pfleet.tasks.builder import PreparedTask
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.generate import DEFAULT_ANSWER_TOKENS
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import DONE, ESTIMATE, JOB, KEPT, NETWORK, PEER, SUBMITTED, FakeNode, job
from tests.support.cli.embedded_node import FakeApp, signal_once
from tests.support.requests import flat_request

UNREADABLE = "1 of 3 rows cannot be read."


@pytest.fixture
def prepared(home: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """The arguments of each call of a fake ``prepare_task``."""
    calls: list[tuple[Any, ...]] = []

    def prepare(
        task: object,
        model: ModelSource,
        source: object,
        folder: Path,
        _: object,
        **__: object,
    ) -> PreparedTask:
        calls.append((task, model.name, source))
        (folder / "units").mkdir()
        for name in ("task.onnx", "units/0.npz", "rows.arrow"):
            (folder / name).write_bytes(b"x")
        files = (folder / name for name in ("task.onnx", "units", "rows.arrow"))
        model_file, units, rows = files
        return PreparedTask(
            model_file, units, rows, "mini", 3, (), (UNREADABLE,), 1, 1, keys=folder / "keys"
        )

    monkeypatch.setattr("p2pfleet.publishing.command.task_request.prepare_task", prepare)
    monkeypatch.setattr(
        "p2pfleet.publishing.command.task_request.find_model",
        lambda model, *_: ModelSource(Path(), model),
    )
    Path("texts.csv").write_text("text\na\n")
    return calls


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--output", "texts.csv"), "would overwrite an input"),
        (("--output", "link.csv"), "would overwrite an input"),
        (("*.tsv", "--output", "more.tsv"), "would overwrite an input"),
        (("--output", "texts.csv/new/out.csv"), "texts.csv is not a folder"),
        (("--output", f"new/{'a' * 250}.csv"), ".csv.evidence cannot be written"),
        (("--output", "taken.csv"), "taken.csv.evidence cannot be written"),
        (("--output", "taken"), "taken.table.parquet cannot be written"),
        (("--output", "-"), "standard output"),
        (("--output", "out.csv.gz"), "cannot be written as .gz"),
        (("--output", "out.SRT"), "cannot be written as .srt"),
        (("--output", ".", "--dry-run"), "not empty"),
        (("missing.txt",), "'missing.txt' does not exist"),
        (("--output", "out.xlsx"), "cannot be written as .xlsx"),
        (("--output", "."), "not empty"),
        (("--quorum", "3", "--confidence", "0.9"), "cannot be combined"),
        (("--detach", "--output", "out.csv"), "--detach returns before"),
        (("--local", "--detach"), "--local conflicts with --detach"),
        (("--local", "--network", "net.toml"), "--local conflicts with --network"),
        (("--local", "--data-dir", "data"), "--local conflicts with --data-dir"),
    ],
)
def test_mistakes_are_refused_before_any_work(
    invoke: Invoke, node: FakeNode, prepared: list[Any], arguments: tuple[str, ...], said: str
) -> None:
    Path("link.csv").symlink_to("texts.csv")
    Path("taken.csv.evidence").mkdir()
    Path("taken.table.parquet").mkdir()
    Path("more.tsv").write_text("text\nb\n")
    result = invoke("embed", "hf:a/b", "texts.csv", *arguments)
    assert result.exit_code == ExitCode.USAGE
    assert said in result.stderr
    assert (prepared, node.requests) == ([], [])


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("talks", "--output", "t.srt"), "use --subtitles srt"),
        (("talks/*.wav", "--output", "t.vtt"), "use --subtitles vtt"),
        (("talks.csv", "--output", "t.srt"), "there are several"),
        (("talks", "--output", "t.csv", "--subtitles", "srt"), "t-subtitles is not a folder"),
    ],
)
def test_subtitles_without_a_place_are_refused_before_any_work(
    invoke: Invoke, node: FakeNode, prepared: list[Any], arguments: tuple[str, ...], said: str
) -> None:
    Path("talks").mkdir()
    for name in ("talks/a.wav", "talks/b.wav", "t-subtitles"):
        Path(name).touch()
    Path("talks.csv").write_text("path\ntalks/a.wav\ntalks/b.wav\n")
    result = invoke("transcribe", "hf:a/b", *arguments)
    assert (result.exit_code, prepared, node.requests) == (ExitCode.USAGE, [], [])
    assert said in result.stderr


@pytest.mark.parametrize("name", ["embed", "classify", "submit"])
def test_without_a_network_the_error_suggests_local(
    invoke: Invoke, home: Path, prepared: list[Any], name: str
) -> None:
    result = invoke(name, "hf:a/b", "texts.csv", "--json")
    assert result.exit_code == ExitCode.USAGE
    assert "--local" in document(result)["error"]["advice"]
    assert not prepared
    assert not home.exists()


def test_a_task_is_an_ordinary_job_with_the_terms_given(
    invoke: Invoke, node: FakeNode, home: Path, prepared: list[Any]
) -> None:
    node.answers["job"] = lambda _: job(custody=KEPT)
    Path("texts-embeddings.parquet").write_text("an earlier result")
    options = ("--column", "text", "--no-normalize", "--quorum", 3, "--detach", "--json")

    result = invoke("embed", "hf:a/b", "texts.csv", *options)

    assert result.exit_code == ExitCode.OK, result.output
    assert prepared == [(Embed(column="text", normalize=False), "hf:a/b", Path("texts.csv"))]
    (sent,) = (one["request"] for one in node.of("submit_part"))
    assert (sent["name"], sent["quorum"], sent["resume"]) == ("mini", 3, True)
    assert Path(sent["rows"]).name == "rows.arrow"
    assert not {"memory_mb", "cpu_s", "output_mb", "lease_s"} & set(sent), "these are fitted"
    assert document(result)["warnings"] == [UNREADABLE]
    assert f"job results {JOB[:12]} --output texts-embeddings-2.parquet\n" in result.stderr
    assert list((home / "client").iterdir()) == []


def test_a_task_speaks_of_rows_unless_it_is_asked_for_more(
    invoke: Invoke, node: FakeNode, prepared: list[Any]
) -> None:
    notes = [
        "the weights in 'weights.bin' (300 MiB) travel beside the model",
        "batches have 8 units instead of 9",
        "the model is quantised",
    ]
    failures = [{"unit": n, "name": f"call {n}", "reason": "out of memory"} for n in (3, 4)]
    rows = {"total": 500, "computed": 400, "settled": 400}
    over = job(state="completed", settled=8, failed=2, failures=failures, rows=rows)
    sent = [*({"text": text, "kind": "packing"} for text in notes[:2]), {"text": notes[2]}]
    node.answers["submit"] = lambda _: {**SUBMITTED, "notes": sent, "warnings": ["a unit fails"]}
    node.answers["job"] = lambda _: over

    plain = invoke("embed", "hf:a/b", "texts.csv", "--output", "out")
    verbose = invoke("embed", "hf:a/b", "texts.csv", "--output", "more", "--verbose")

    assert (plain.exit_code, plain.stdout, verbose.stdout) == (ExitCode.FAILED, "", f"{JOB}\n")
    assert [note in plain.stderr for note in notes] == [False, False, True]
    assert all(note in verbose.stderr for note in notes)
    assert [line for line in plain.stderr.splitlines() if "unit" in line] == [
        "warning: a unit fails"
    ]
    assert "400 of 500 rows done, 100 without a result" in plain.stderr
    assert plain.stderr.count("out of memory") == 1
    assert f"job retry {JOB[:12]} --output out" in plain.stderr
    assert "same command computes only the missing" in plain.stderr
    assert "8 of 10 units done" in verbose.stderr


def test_the_help_repeats_the_choices_and_defaults_of_the_tasks(invoke: Invoke) -> None:
    assert "--pooling [mean|cls|max|last]" in invoke("embed", "--help").stdout
    assert f"or {DEFAULT_ANSWER_TOKENS};" in " ".join(invoke("generate", "--help").stdout.split())


def test_a_dry_run_publishes_and_writes_nothing(
    invoke: Invoke, node: FakeNode, prepared: list[Any]
) -> None:
    Path("a.jpg").touch()
    Path("b.jpg").touch()
    options = ("--top", 3, "--output", "out/labels.csv", "--dry-run", "--json")
    assert document(invoke("classify", "m", "a.jpg", "b.jpg", *options)) == {**ESTIMATE, "disk": []}
    assert prepared == [(Classify(top=3), "m", [Path("a.jpg"), Path("b.jpg")])]
    assert node.of("submit_part") == []
    assert not Path("out").exists()


def test_strict_refuses_unreadable_rows_and_leaves_no_folder(
    invoke: Invoke, node: FakeNode, prepared: list[Any]
) -> None:
    result = invoke("classify", "m", "texts.csv", "--strict", "--output", "out")
    assert result.exit_code == ExitCode.FAILED
    assert UNREADABLE in result.stderr
    assert node.of("submit_part") == []
    assert not Path("out").exists()


@pytest.fixture
def local(home: Path, monkeypatch: pytest.MonkeyPatch) -> FakeApp:
    """A fake publisher for ``--local``, whose nodes are never started."""

    def up(network, *_, **__):
        join_network(network.folder(0), NETWORK)

    app = FakeApp()
    monkeypatch.setitem(sys.modules, "p2pfleet.node.app", app)
    monkeypatch.setattr(LocalNetwork, "up", up)
    for name in ("model.onnx", "in.npz"):
        Path(name).write_bytes(b"x")
    return app


def test_local_results_have_a_default_folder_and_a_command_that_verifies_them(
    invoke: Invoke, local: FakeApp, home: Path
) -> None:
    result = invoke("submit", "model.onnx", "in.npz", "--local")
    assert result.exit_code == ExitCode.OK, result.output
    assert Path("model-results/report.json").exists()
    assert f"verify {Path('model-results').absolute()}\n" in result.stderr
    assert not local.configs[0].data_dir.exists()
    assert list(home.rglob("*")) == [home / "own-publishers", home / "own-publishers" / PEER]


@pytest.mark.parametrize(
    ("options", "volunteers", "own_cores"),
    [
        ((), 0, 2),
        (("--own-cores", 1), 0, 1),
        (("--quorum", 3), 3, 0),
        (("--quorum", 3, "--own-cores", 1), 3, 1),
    ],
)
def test_local_starts_volunteers_only_on_request_and_then_leaves_the_job_to_them(
    invoke: Invoke, local: FakeApp, monkeypatch: pytest.MonkeyPatch, options, volunteers, own_cores
) -> None:
    def up(network, nodes, *_, **__):
        started.append(nodes - 1)
        join_network(network.folder(0), NETWORK)

    started: list[int] = []
    monkeypatch.setattr(LocalNetwork, "up", up)
    monkeypatch.setattr("p2pfleet.local.nodes.usable_cores", lambda: 2)
    result = invoke("submit", "model.onnx", "in.npz", "--local", *options)
    assert result.exit_code == ExitCode.OK, result.output
    assert (sum(started), local.requests[-1].schedule.own_cores) == (volunteers, own_cores)
    assert local.configs[0].offline == (not volunteers)


def test_a_job_that_cannot_be_prepared_does_not_wait_for_the_local_network(
    invoke: Invoke, local: FakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    def up(network, *_, **__):
        abandoned.append(network._abandoned.wait(5))

    abandoned: list[bool] = []
    monkeypatch.setattr(LocalNetwork, "up", up)
    result = invoke("submit", "missing.onnx", "in.npz", "--local", "--quorum", 2)
    assert result.exit_code == ExitCode.USAGE
    assert abandoned == [True]


def test_local_results_survive_a_file_that_cannot_be_written(
    invoke: Invoke, local: FakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> int:
        raise P2pfleetError("the outputs do not fit.", suggest("See '{}'.", "job list"))

    monkeypatch.setattr(JobResults, "write", refuse)
    result = invoke("submit", "model.onnx", "in.npz", "--local", "--output", "y.npz")
    assert result.exit_code == ExitCode.FAILED
    assert Path("y-results/report.json").exists()
    assert "y-results" in result.stderr
    assert "saved elsewhere" in result.stderr
    assert "p2pfleet job" not in result.stderr


def test_a_local_task_is_kept_if_its_folder_gets_no_table(
    invoke: Invoke, local: FakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise P2pfleetError("the disk is full.")

    monkeypatch.setattr(JobResults, "about", refuse)
    result = invoke("submit", "model.onnx", "in.npz", "--local", "--output", "out")
    assert result.exit_code == ExitCode.FAILED
    assert "the disk is full" in result.stderr
    assert Path("out/report.json").exists()
    assert local.configs[0].data_dir.exists()


def test_an_interrupted_local_job_keeps_its_nodes_for_the_same_command(
    invoke: Invoke, local: FakeApp
) -> None:
    command = ("submit", "model.onnx", "in.npz", "--local", "--output", "out")
    local.states = [job(settled=4)]
    signal_once(local, signal.SIGINT)
    result = invoke(*command)
    kept = local.configs[0].data_dir
    assert result.exit_code == ExitCode.INTERRUPTED
    assert Path("out-partial/report.json").exists()
    assert not Path("out").exists()
    assert "4 of 10 units" in result.stderr
    assert "p2pfleet run" not in result.stderr
    assert "same command" in result.stderr
    assert str(kept.parent) in result.stderr

    local.states = [DONE]
    assert invoke(*command[:-2], "--quorum", "1").exit_code == ExitCode.OK
    assert local.configs[-1].data_dir != kept
    Path("in.npz").rename("gone")
    assert invoke(*command).exit_code == ExitCode.USAGE
    assert kept.exists()

    Path("gone").rename("in.npz")
    local.others = [job(), job(id="of the earlier inputs")]
    assert invoke(*command).exit_code == ExitCode.OK
    assert local.cancelled == ["of the earlier inputs"]
    assert local.configs[-1].data_dir == kept
    assert local.requests[-1].is_local
    assert list(kept.parents[1].iterdir()) == []


def test_partial_results_are_replaced_unless_the_user_changed_them(
    invoke: Invoke, local: FakeApp
) -> None:
    def interrupted() -> list[str]:
        local.states = [job(settled=4)]
        signal_once(local, signal.SIGINT)
        result = invoke("submit", "model.onnx", "in.npz", "--local", "--output", "out")
        assert result.exit_code == ExitCode.INTERRUPTED
        return sorted(map(str, Path().glob("out*")))

    assert interrupted() == interrupted() == ["out-partial"]
    Path("out-partial/report.json").write_text("mine")
    assert interrupted() == interrupted() == ["out-partial", "out-partial-2"]
    assert Path("out-partial/report.json").read_text() == "mine"


def test_partial_results_are_kept_if_the_next_ones_lack_some(
    invoke: Invoke, local: FakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*units: int) -> list[str]:
        def write_folder(results: JobResults, folder: Path, *more: object, **named: bool) -> None:
            write(results, folder, *more, **named)
            (folder / "outputs").mkdir()
            for unit in units:
                (folder / "outputs" / f"{unit:06d}.npz").touch()

        monkeypatch.setattr(JobResults, "write_folder", write_folder)
        local.states = [job(settled=len(units))]
        signal_once(local, signal.SIGINT)
        invoke("submit", "model.onnx", "in.npz", "--local", "--output", "out")
        return sorted(map(str, Path().glob("out*")))

    write = JobResults.write_folder
    assert interrupted(0) == interrupted(0, 1) == ["out-partial"]
    assert interrupted(1, 2, 3) == ["out-partial", "out-partial.kept-1"]
    assert Path("out-partial.kept-1/outputs/000000.npz").exists()


def test_a_local_job_with_missing_units_is_kept_for_a_retry(invoke: Invoke, local: FakeApp) -> None:
    local.states = [job(state="expired", settled=4)]
    result = invoke("submit", "model.onnx", "in.npz", "--local", "--output", "out")
    assert "job retry" in result.stderr
    assert local.configs[0].data_dir.exists()


def test_ctrl_c_while_saving_keeps_the_local_job_and_no_half_written_folder(
    invoke: Invoke, local: FakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cut_off(*_: object) -> None:
        await trio.Path("out/.p2pfleet-new-1/outputs").mkdir(parents=True)
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    monkeypatch.setattr(publication, "save_results", cut_off)
    result = invoke("submit", "model.onnx", "in.npz", "--local", "--output", "out")
    assert result.exit_code == ExitCode.INTERRUPTED
    assert list(Path().glob("out*")) == []
    assert local.configs[0].data_dir.exists()


@pytest.mark.parametrize(
    ("terms", "cores", "memory_gb", "size"),
    [
        ({}, 8, 8, (1, 8)),
        ({}, 16, 6, (1, 12)),
        ({"own_cores": 3}, 8, 8, (1, 3)),
        ({"memory_mb": 16384}, 16, 32, (1, 2)),
        ({"private": True, "max_wrong": 0.01}, 2, 8, (1, 2)),
        ({"own_cores": 0}, 1, 2, (2, 1)),
        ({"ringers": 2}, 3, 64, (2, 2)),
        ({"shards": 2}, 16, 64, (2, 8)),
        ({"replicas_max": 4}, 64, 256, (4, 16)),
        ({"quorum": 2}, 16, 6, (2, 1)),
        ({"quorum": 1}, 4, 64, (1, 4)),
        ({"quorum": 5}, 2, 8, (5, 1)),
        ({"confidence": 0.999}, 2, 8, (6, 1)),
    ],
)
def test_a_local_network_fits_the_machine_and_reaches_the_quorum(
    terms: dict[str, Any], cores: int, memory_gb: int, size: tuple[int, int]
) -> None:
    assert network_size(flat_request(**terms), cores, memory_gb * 1024) == size


@pytest.mark.parametrize(
    ("command", "key"),
    [
        ("submit", "209a55dced60"),
        ("embed", "da3b691880e0"),
        ("classify", "bc94a774645d"),
        ("rerank", "3cbf5644f068"),
        ("generate", "34b00d4b819a"),
    ],
)
def test_a_local_command_has_the_key_that_the_releases_stored(command, key, monkeypatch):
    module = "jobs.submit" if command == "submit" else "tasks.commands"
    found = getattr(import_module(f"p2pfleet.cli.{module}"), command)
    with found.make_context(command, ["m", "i", "--local"]), monkeypatch.context() as patch:
        patch.setattr("os.getcwd", lambda: "/work")
        assert _command_key() == key
