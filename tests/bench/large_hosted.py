"""Pass a large detached task through a host that is limited to 1 GB, and kill the host once.

``python -m tests.bench.large_hosted UNITS`` has two volunteers embed that many texts with a
stand-in model, one in each unit. When they are gone, the laptop collects the rows. It prints the
peak resident memory of the main processes of host and volunteers. It fails if a row is missing or
wrong, or if the laptop executes over 5 % of them. The memory limit needs root, as in ``host``.
"""

import shutil
import sys
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfleet.adapters.store.database import read_only
from tests.bench.host import family, limited
from tests.bench.repeat import text
from tests.e2e.hosted_locally import LocalProject, executed
from tests.reuse.commands import assert_right, vectors
from tests.tasks.tiny import text_model

LOOK_S = 10


def peak_mib(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) >> 10


def frames(node):
    with closing(read_only(node.data_dir / "node.sqlite")) as store:
        return store.execute("SELECT max(number) FROM frames").fetchone()[0]


def run(project, units, group):
    (host,), folder, began = project.hosts, project.folder, time.monotonic()

    def tell(what):
        print(f"{time.monotonic() - began:.0f} s, host {peak_mib(host)} MiB: {what}", flush=True)

    def limit():
        for process in family(host.process.pid):
            group.write_text(str(process.pid))

    limit()
    model = text_model(folder / "model", opset=8, shape=(1, "tokens"))  # too old for a loop
    texts = list(map(text, range(units)))
    (rows := folder / "rows.txt").write_text("\n".join(texts))
    task = "embed", model, rows, "--anew", "--batch", "1", "--detach"
    job = project.owner(*task, timeout_s=3600)["job"]
    assert job["units"] == units
    volunteers = [project.volunteer(name) for name in ("ann", "bob")]
    killed, done, before = False, 0, None
    while (stored := frames(host)) != before or done < 2 * units:
        time.sleep(LOOK_S)
        done, before = sum(map(executed, volunteers)), stored
        tell(f"{done:,} executions, {stored:,} frames")
        if not killed and done > 1.6 * units:
            host.kill()
            host.start()
            limit()
            killed = True
            tell("killed and restarted")
    tell(f"the volunteers leave; their peak was {max(map(peak_mib, volunteers))} MiB")
    for one in volunteers:
        one.stop()
        shutil.rmtree(one.data_dir)
    output = "--output", folder / "out.parquet"
    basis = project.owner("job", "results", job["id"], *output, timeout_s=7200)["job"]["basis"]
    tell(basis["sentence"])
    assert_right(vectors(output[1]), texts)
    assert basis["executed"] <= units / 20
    tell("every row is right")


if __name__ == "__main__":
    with TemporaryDirectory() as place, limited() as cgroup, LocalProject(Path(place)) as started:
        run(started, int(sys.argv[1]), cgroup)
