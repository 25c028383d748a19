"""Run tasks with the p2pfleet that is on the import path, and archive what they keep on disk.

    PYTHONPATH=RELEASE_CHECKOUT python -P tests/compat/stored_tasks.py ARCHIVE

The archive has a working folder for each of ``CASES``, with the model, the input, the user's cache,
any data folders, and ``facts.json``. ``test_stored_tasks.py`` goes on there with today's code.
Set ``TMPDIR`` as for ``make_files.py``.
An archive lacks the cases that were ``ADDED`` for a later release.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import signal
import sqlite3
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import patch

from p2pfleet import Client, __version__
from tests.compat.interrupted import (
    CLASSIFY,
    PLACEHOLDER,
    computed_units,
    environment,
    write_inputs,
)
from tests.e2e.hosted_locally import LocalProject, configure, executed
from tests.e2e.local import STARTER, node
from tests.generation import tiny
from tests.generation.tiny_model import END, TEMPLATE, write_model
from tests.reuse.commands import command
from tests.support.waiting import wait_until
from tests.tasks.tiny import WORDS, text_model

TEXTS = [" ".join(words) for words in product(WORDS[5:9], repeat=3)][:32]
PROMPTS = [str(row) for row in range(8)]
MANY_PROMPTS = [str(row) for row in range(200)]
DETACHED_PROMPTS = [str(row) for row in range(600)]
MAX_TOKENS = 4
ENDS = (END, 193)
"""With the second token, three of ``PROMPTS`` get a whole answer. The others are cut."""
DATED = '{{ strftime_now("%F %T") }}' + TEMPLATE
"""It has the time too, so that a test on the day of writing proves as much as a later one."""
PORTS = (9741, 9742, 9743)
"""A project's signed description names its ports. ``free_port`` never gives these."""

EMBED = "embed model input.csv --column text"
GENERATE = f"generate model input.csv --column text --max-tokens {MAX_TOKENS}"
OUTPUT = "--output rows.jsonl"
DESCRIBED = "--priority high --expires-h 100 --name owls --purpose counting --licence CC0-1.0"
"""The options that cannot change a result."""

Facts = dict[str, Any]


def write_input(rows: Sequence[str], file: str = "input.csv") -> None:
    Path(file).write_text("\n".join(["text", *rows, ""]))


def read_rows(file: str = "rows.jsonl") -> list[dict[str, Any]]:
    return list(map(json.loads, Path(file).read_bytes().splitlines()))


def run(line: str, code: int = 0) -> Any:
    return command(*line.split(), code=code)


def write_embedder() -> None:
    text_model(Path("model"))
    write_input(TEXTS)


def write_decoder(prompts: Sequence[str], template: str = TEMPLATE) -> None:
    write_model(Path("model"), template, ENDS, context=tiny.POSITIONS)
    write_input(prompts)


def new_project() -> None:
    """Make ``data`` the owner of a project on loopback, whose keys need no puzzle."""
    Path("about.md").write_text("We sort bird calls.")
    run("network create network.toml --name birds --owned --puzzle-bits 0 --votes-a-subnet 0")
    run("init --profile publisher --network network.toml")
    place = f"--host 127.0.0.1 --page http://127.0.0.1:{PORTS[0]}"
    configure(Path("data"), page_listen='"127.0.0.1"', listen=f'["/ip4/127.0.0.1/tcp/{PORTS[1]}"]')
    run(f"project update --about about.md --contact a@example.org {place}")


def local_embed() -> Facts:
    write_embedder()
    return {"job": run(f"{EMBED} {OUTPUT} --local")["job"]["id"]}


def local_generate(template: str) -> Facts:
    write_decoder(PROMPTS, template)
    return {"job": run(f"{GENERATE} {OUTPUT} --local")["job"]["id"]}


def python_embed() -> Facts:
    write_embedder()
    with patch.object(sys, "argv", ["script.py"]), Client.local() as client:
        return {"vectors": client.embed("model", TEXTS).tolist()}


def project_embed() -> Facts:
    """Let two volunteers compute all rows, and delete those volunteers."""
    write_embedder()
    new_project()
    ann, bob = volunteers = [Path(name).absolute() for name in ("ann", "bob")]
    for folder in volunteers:
        run(f"join data/project.json --agree --no-start --data-dir {folder}")
        configure(folder, slots=1)
    with node(ann, "run", "--data-dir", ann), node(bob, "run", "--data-dir", bob):
        done = run(f"{EMBED} {OUTPUT} --own-cores 0")
    for folder in volunteers:
        shutil.rmtree(folder)
    return {"job": done["job"]["id"]}


def interrupted(option: str) -> Facts:
    write_decoder(MANY_PROMPTS)
    if option != "--local":
        new_project()
    return interrupt(f"{GENERATE} {OUTPUT} --batch 1 {option}", len(MANY_PROMPTS) // 2)


def interrupted_parts(options: str) -> Facts:
    write_inputs("classify")
    facts = interrupt(f"{CLASSIFY} {options}", 250)
    assert facts["parts"] > 1
    return facts


def interrupt(line: str, units: int) -> Facts:
    with computed_units(units) as computed:
        run(line, code=130)
    (home,) = Path().glob("cache/*/local/*/node-0" if "--local" in line else "data")
    with computed_units(limit=0):
        (job,) = run(f"job list --data-dir {home}")
    counts = {"computed": len(computed), "finished": job["settled"]}
    return {"command": line, "job": job["id"], "parts": len(job.get("parts", [job])), **counts}


@contextmanager
def hosted_project(closed: bool) -> Iterator[LocalProject]:
    with (
        patch("tests.e2e.hosted_locally.free_port", side_effect=PORTS),
        LocalProject(Path.cwd(), 1, closed, page_listen='"127.0.0.1"', disk_mb=1024) as project,
    ):
        yield project


def hosted(closed: bool = False) -> Facts:
    """Leave a detached task's results with the host alone."""
    write_embedder()
    with hosted_project(closed) as project:
        job = run(f"{EMBED} --detach --data-dir laptop")["job"]["id"]
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]

        def has_all() -> bool:
            view = project.hosts[0].client.call("job", job=job)
            return view["votes"] == 2 * view["units"] == 2 * view["custody"]["outputs_kept"] > 0

        wait_until("the host has all votes and outputs", has_all)
    for volunteer in volunteers:
        shutil.rmtree(volunteer.data_dir)
    return {"job": job}


def hosted_unfinished(closed: bool) -> Facts:
    """Stop the host, ``ann`` and ``bob`` in the middle of a detached task."""
    write_decoder(DETACHED_PROMPTS)
    with hosted_project(closed) as project:
        job = run(f"{GENERATE} --batch 1 --detach --data-dir laptop")["job"]["id"]
        folders = [project.join(name, slots=1, cpu_percent=3) for name in ("ann", "bob")]
        volunteers = list(map(project.run, folders))
        view = partial(project.hosts[0].client.call, "job", job=job)
        wait_until("rows are certified", lambda: view()["certified"])
        assert max(map(executed, volunteers)) < len(DETACHED_PROMPTS) * 3 // 4
        for volunteer in volunteers:
            volunteer.client.call("stop")
        for volunteer in volunteers:
            volunteer.stop()
            configure(volunteer.data_dir, cpu_percent=100)
        finished = view()["certified"]
    return {"job": job, "finished": finished}


ADDED: dict[str, dict[str, Callable[[], Facts]]] = {
    "0.6.0": {
        "interrupted-described": partial(interrupted, f"--own-cores 1 {DESCRIBED}"),
        "parts": partial(interrupted_parts, "--own-cores 1"),
        "parts-described": partial(interrupted_parts, f"--own-cores 1 {DESCRIBED}"),
    },
    "0.7.0": {
        "closed": partial(hosted, closed=True),
        "hosted-unfinished": partial(hosted_unfinished, closed=False),
        "closed-unfinished": partial(hosted_unfinished, closed=True),
    },
}
CASES: dict[str, Callable[[], Facts]] = {
    "local-embed": local_embed,
    "local-generate": partial(local_generate, TEMPLATE),
    "local-dated": partial(local_generate, DATED),
    "python": python_embed,
    "project": project_embed,
    "interrupted-local": partial(interrupted, "--local"),
    "interrupted-project": partial(interrupted, "--own-cores 1"),
    "hosted": hosted,
    **{name: make for cases in ADDED.values() for name, make in cases.items()},
}


@contextmanager
def hashed_paths() -> Iterator[set[str]]:
    """Collect the texts that this process hashes and that contain the working folder."""
    found, sha256, folder = set[str](), hashlib.sha256, os.getcwdb()

    def record(data: Any = b"", **options: Any) -> Any:
        if isinstance(data, bytes) and folder in data and data.isascii():
            found.add(data.decode())
        return sha256(data, **options)

    with patch.object(hashlib, "sha256", record):
        yield found


def relocate(folder: Path, old: str, new: str) -> None:
    """Make ``folder`` look as if the release had worked in ``new`` instead of ``old``.

    Its records and their names have paths, and whole or shortened hashes of paths.
    """
    changes = {old: new}
    for text in json.loads((folder / "facts.json").read_text())["hashed"]:
        was, now = (hashlib.sha256(x.encode()).hexdigest() for x in (text, text.replace(old, new)))
        changes |= {was[:length]: now[:length] for length in (64, 32, 12)}
    moved = partial(re.compile("|".join(map(re.escape, changes))).sub, lambda x: changes[x[0]])
    for path in sorted(folder.rglob("*"), reverse=True):
        if path.suffix in (".inputs", ".json", ".parts", ".toml"):
            path.write_text(moved(path.read_text()))
        path.rename(path.with_name(moved(path.name)))


def write_case(make: Callable[[], Facts]) -> None:
    os.environ.update(environment(Path.cwd()))
    with hashed_paths() as hashed:
        facts = make()
    facts |= {"version": __version__, "hashed": sorted(hashed), "written_ns": time.time_ns()}
    Path("facts.json").write_text(json.dumps(facts, indent=1) + "\n")
    # Tests must not dial the port of a node that is gone.
    for file in Path().rglob("node.sqlite"):
        with closing(sqlite3.connect(file)) as store, store:
            store.execute("DELETE FROM addresses")
    for file in Path("cache").rglob("network.toml"):
        file.write_text(re.sub(r'"/ip4/127[^"]*",?', "", file.read_text()))
    relocate(Path(), os.getcwd(), PLACEHOLDER)


def main(archive: Path) -> None:
    def keep(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return None if member.name.endswith((".log", ".zip")) else member

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    tiny.POSITIONS = 64  # the decoder's tables of angles would be most of the archive
    with tempfile.TemporaryDirectory() as work, tarfile.open(archive, "w:xz") as files:
        for name, make in CASES.items():
            (folder := Path(work, name)).mkdir()
            with chdir(folder):
                write_case(make)
            files.add(folder, name, filter=keep)
    STARTER.end()


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
