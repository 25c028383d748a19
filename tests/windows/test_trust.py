"""A Windows volunteer generates text natively, only for the keys that its owner has trusted."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.description import put_project
from tests.e2e import local
from tests.generation.tiny_model import expected, tokenizer, write_model
from tests.node.trusting import Owner, key_in
from tests.support.waiting import wait_until
from tests.windows import commands
from tests.windows.commands import PATIENCE_S

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("windows")]

SMOLLM2 = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT = "What is the capital of France?"
SETTINGS = """slots = 1
total_memory_mb = 4096
mdns = false
upnp = false
listen = ["/ip4/127.0.0.1/tcp/0"]
energy = {based_on = "none"}
"""


@pytest.mark.long
@pytest.mark.parametrize("name", ["tiny", "smollm2"])
def test_only_a_trusted_key_generates(tmp_path: Path, home: Path, name: str) -> None:
    owner, tiny = Owner(tmp_path / "owner"), write_model(tmp_path / "tiny")
    model = [tiny] if name == "tiny" else [SMOLLM2, "--precision", "int4", "--yes"]
    (tmp_path / "in.csv").write_text(f"prompt\n{PROMPT}\n")
    with ExitStack() as stack:

        def start(folder: Path) -> local.NodeProcess:
            return stack.enter_context(local.publisher(folder, folder / "network.toml"))

        def refused_job(publisher: local.NodeProcess) -> str:
            words = (
                "generate", *model, tmp_path / "in.csv", "--max-tokens", "12", "--quorum", "1",
                "--own-cores", "0", "--output", publisher.data_dir.with_suffix(".jsonl"),
                "--data-dir", publisher.data_dir, "--wait-for-peers",
            )  # fmt: skip
            command = local.NodeProcess(publisher.data_dir, *words)
            stack.callback(command.stop)
            command.start()

            def skipped() -> list[dict[str, str]]:
                assert command.process.poll() is None, command.log()
                own = {job["id"] for job in publisher.client.call("jobs") if job["own"]}
                return [job for job in ask("work")["skipped"] if job["id"] in own]

            (job,) = wait_until("the job is skipped", skipped, PATIENCE_S)
            assert "only on a GPU" in job["reason"]
            return job["id"]

        first = start(owner.folder)
        owner.lists(owner.peer, addresses=tuple(first.client.call("status")["addresses"]))
        first.client.call("reload_network")
        (home / "node.toml").write_text(SETTINGS)
        commands.document("join", owner.folder / "project.json", "--agree", "--data-dir", home)
        volunteer = commands.Publisher(home, home / "network.toml")
        volunteer.arguments, ask = ("run", "--data-dir", home), volunteer.client.call
        stack.enter_context(volunteer).wait_until_up()

        job = refused_job(first)
        stored = sum(
            one.stat().st_size for one in (home / "packs/blobs").rglob("*") if one.is_file()
        )
        assert (ask("status")["executed"], stored < 4096) == (0, True), "it has not even the model"

        commands.document("work", "trust", "--yes", "--data-dir", home)
        assert local.finished(first.client, job, PATIENCE_S)["state"] == "completed"
        wait_until("the answer is saved", (tmp_path / "owner.jsonl").exists)
        answer = json.loads((tmp_path / "owner.jsonl").read_text())["answer"]
        print("answer:", answer)
        wanted = tokenizer().decode(expected(tiny, PROMPT, 12)) if name == "tiny" else "Paris"
        assert wanted in answer
        (record,) = first.client.call("reputation")
        assert (record["agreed"], record["contradicted"], ask("status")["executed"]) == (1, 0, 1)

        later = key_in(tmp_path / "later").peer
        described = owner.lists(owner.peer, later)
        first.client.call("reload_network")
        join_network(tmp_path / "later", described.network)
        put_project(tmp_path / "later", described, None)
        refused_job(start(tmp_path / "later"))
        status = ask("status")
        assert status["abilities"]["trust"]["untrusted"] == [peer_text(later)]
        assert status["executed"] == 1
        print(local.p2pfleet("status", "--data-dir", home).stdout)
