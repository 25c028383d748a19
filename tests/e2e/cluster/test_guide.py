"""Run the commands and scripts of docs/own-machines.md, unprivileged and without internet.

Python finds a library only through ``LD_LIBRARY_PATH``, as after ``module load``.
"""

from __future__ import annotations

import csv
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import onnxruntime
import pyarrow.parquet as pq
import pytest
from tokenizers import Tokenizer

from p2pfleet.installation.pythons import VERSION
from p2pfleet.system.processes import is_root
from tests.e2e.cluster.offline_site import NOBODY, ROOT, Site, open_site
from tests.masked_cpus import minilm
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.skipif(not (is_root() and shutil.which("ip")), reason="needs root and iproute2"),
]

CHECKOUT = Path(__file__).parents[3]
# At the lowest priority, the sandboxes would starve beside other tests.
MODULE = f"export LD_LIBRARY_PATH={ROOT}/module: PYTHONPATH={ROOT}/cluster/clone/tests/foreground; "
SHELL = f"{MODULE}export PATH={ROOT}/cluster/.local/bin:$PATH HF_HUB_OFFLINE=1; "
SOON = " --exit-when-idle 30s"


def guide(start: str) -> str:
    """Return the guide's one command that starts so."""
    text = (CHECKOUT / "docs" / "own-machines.md").read_text("utf-8").replace("\\\n", "")
    (line,) = re.findall(rf"(?m)^    ({re.escape(start)}.*)", text)
    return line


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with open_site(tmp_path_factory.mktemp("site")) as site:
        owner, cluster = site.home("owner"), site.home("cluster")
        clone = cluster / "clone"
        shutil.copytree(CHECKOUT, clone, ignore=shutil.ignore_patterns(".*", "__pycache__"))
        (programs := site.folder / "bin").mkdir()
        (programs / f"python{VERSION}").symlink_to(Path(sys.executable).resolve())
        online = os.environ | {"PATH": f"{programs}:/usr/bin", "UV_PYTHON_DOWNLOADS": "never"}
        subprocess.run(guide("python3 install.py --d").split(), cwd=clone, env=online, check=True)
        (owner / "about.md").write_text("Coding of interviews.\n")
        (owner / "one.csv").write_text("id,text\n1,This job downloads the model.\n")
        words = f"-m p2pfleet embed hf:{minilm.MODEL} one.csv --column text --local --output 1.npz"
        online |= {"HF_HOME": f"{owner}/.cache/huggingface"}
        subprocess.run([sys.executable, *words.split()], cwd=owner, env=online, check=True)
        site.run("root", f"chown -R {NOBODY} ../owner ../cluster; mkdir ../module")
        for name in ("libexpat.so.1", "libstdc++.so.6"):
            file = f"/usr/lib/$(uname -m)-linux-gnu/{name}"
            site.run("root", f"cp {file} ../module/{name}; mount --bind /dev/null {file}")
        site.run("cluster", "! python3 -c pass")

        site.run("cluster", f"{MODULE}cd clone; {guide('python3 install.py --offline')}")
        site.run("owner", SHELL + guide("p2pfleet project new"))
        site.start("owner", SHELL + guide("p2pfleet run"))
        wait_until("a node", lambda: "listening" in (site.folder / "owner.log").read_text(), 120)
        site.run("owner", SHELL + guide("p2pfleet network invite"))
        site.run("cluster", "cp ../owner/lab.invitation clone/nodes/worker/[bw]* .")
        yield site


class Job:
    """The guide's job, on new texts."""

    def __init__(self, site: Site, name: str, rows: int) -> None:
        some, self._site = minilm.sentences(), site
        self._texts = [f"{name} {row}: {some[row % len(some)]}" for row in range(rows)]
        with (site.home("owner") / "texts.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("id", "text"), *enumerate(self._texts)])
        earlier = self._jobs()
        self.process = site.start("owner", f"{SHELL}rm -f vectors.*; {guide('p2pfleet embed')}")
        wait_until("its publication", lambda: self._jobs() - earlier or self.process.poll(), 300)
        assert self.process.poll() is None, (site.folder / "owner.log").read_text()

    def _jobs(self) -> set[str]:
        listed = json.loads(self._site.run("owner", f"{SHELL}p2pfleet job list --json"))
        return {one["id"] for one in listed}

    def compare_every_row(self) -> None:
        assert self.process.wait(1200) == 0, (self._site.folder / "owner.log").read_text()
        table = pq.read_table(self._site.home("owner") / "vectors.parquet").to_pydict()
        assert table["text"] == self._texts
        np.testing.assert_allclose(table["embedding"], list(reference(self._texts)), atol=1e-4)


def reference(texts: list[str]) -> Iterator[np.ndarray]:
    """Embed each whole text by itself, with plain ONNX Runtime."""
    tokenizer = Tokenizer.from_file(str(minilm.hub_file("tokenizer.json")))
    tokenizer.no_padding()
    tokenizer.no_truncation()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(minilm.hub_file(minilm.FLOAT32), options)
    for text in texts:
        ids = np.array([tokenizer.encode(text).ids])
        inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": 0 * ids}
        total = session.run(None, inputs)[0][0].sum(0)
        yield total / np.linalg.norm(total)


def ask(site: Site, words: str) -> dict:
    return json.loads(site.run("cluster", f"{SHELL}p2pfleet {words} --json"))


@pytest.mark.skipif(not shutil.which("slurmd"), reason="needs Debian's slurm-wlm and munge")
def test_slurm_cancels_a_worker_of_the_array_and_no_row_is_lost(site: Site) -> None:
    site.start_slurm()
    job = Job(site, "Slurm", 4000)
    array = site.run("cluster", MODULE + guide("sbatch") + SOON).split()[-1]
    log = site.home("cluster") / f"p2pfleet-{array}-2.log"
    wait_until("the second worker", lambda: log.exists() and "status: " in log.read_text(), 300)
    folder = re.search(r"(?m)^folder +(.+)", log.read_text())[1]

    def is_midway() -> bool:
        assert job.process.poll() is None, (site.folder / "owner.log").read_text()
        status = ask(site, f"status --data-dir {folder}")
        return status["executed"] > 0 and any(one["claimed"] for one in status["works_on"])

    wait_until("a worker that has done some units and holds others", is_midway, 600)
    site.run("cluster", f"scancel {array}_2")
    assert job.process.poll() is None

    job.compare_every_row()
    wait_until("the workers' exit", lambda: not site.run("cluster", "squeue -h"), 300)
    states = site.run("cluster", "squeue -hr -t all -o %T").split()
    assert sorted(states) == ["CANCELLED", "COMPLETED", "COMPLETED", "COMPLETED"]
    assert [one["executed"] > 0 for one in ask(site, "status")["workers"]] == [True] * 4
    kept = site.run("cluster", f"find {folder}/packs/blobs -type f").split()
    assert len(kept) == 1, "the cancelled worker has only the model"
    assert site.run("owner", SHELL + guide("p2pfleet network members")).count("node1") >= 4


@pytest.mark.parametrize("start", ["p2pfleet join", "@reboot ", "0 22 * * * "])
def test_the_line_and_the_boot_script_compute_and_exit(site: Site, start: str) -> None:
    job, line = Job(site, start, 60), guide(start)
    line = SHELL + line if start == "p2pfleet join" else MODULE + line.removeprefix(start)

    site.run("cluster", line + SOON)

    job.compare_every_row()


def test_a_container_of_grade_c_computes_only_with_trust(site: Site) -> None:
    job, words = Job(site, "Container", 60), guide("podman").partition("p2pfleet-volunteer")[2]
    line = (
        f"{SHELL}{guide('export')}; mkdir -pm 700 volume; export P2PFLEET_DATA_DIR=$PWD/volume; "
        "python3 clone/tests/cli/node/container.py volume online,no-namespaces,no-landlock "
        f"p2pfleet {words}{SOON}"
    )
    refusal = site.run("cluster", f"{line} 2>&1 || echo exit $?").partition("error:")[2]
    assert ("--trust" in refusal, refusal.splitlines()[-1]) == (True, "exit 1")

    site.run("cluster", f"{line} --trust")

    job.compare_every_row()
    assert ask(site, "status --data-dir volume")["workers"][0]["executed"] > 0
