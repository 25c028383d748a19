"""A long detached task reaches the host in parts, and comes back as one table."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfleet.cli.jobs.custody import CustodyWait
from p2pfleet.cli.progress import _ahead
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.publishing.command.host_room import check_further_part
from p2pfleet.publishing.node.submit.no_volunteer_timeout import WITHHELD
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.e2e.hosted_locally import LocalProject
from tests.reuse.commands import TEXTS, assert_right, command, vectors
from tests.support.tiers import long_except
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("closed", long_except([False, True], False), ids=["open", "closed"])
def test_all_parts_are_at_the_host_before_the_laptop_may_leave(tmp_path, monkeypatch, closed):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TextEncoder, "window", 256)
    monkeypatch.setattr("p2pfleet.publishing.command.task_request.DETACHED_PART_UNITS", 1)
    tiny.text_model(Path("model"))
    Path("in.txt").write_text("\n".join(TEXTS))
    with LocalProject(tmp_path, closed=closed) as project:
        (host,), here = project.hosts, ("--data-dir", project.laptop)
        detach = "embed", "model", "in.txt", "--detach", *here
        with monkeypatch.context() as few:
            few.setattr("p2pfleet.core.state.node.job_registry.JOBS_A_PUBLISHER", 2)
            refused = command(*detach, code=1)
        assert "without --detach" in refused["error"]["advice"]
        assert "may go offline" not in refused["said"]
        with monkeypatch.context() as large:
            large.setattr("p2pfleet.core.state.node.outlook.VOTE_BYTES", 2**42)
            refused = command(*detach, code=ExitCode.UNKEPT)
        assert "--disk-mb" in refused["error"]["advice"]
        assert "may go offline" not in refused["said"]
        job = command(*detach)["job"]
        assert (job["prepared"], job["custody"]["hosted"], len(job["parts"])) == (True, True, 4)
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]

        def is_kept(part):
            view = host.client.call("job", job=part["job"])
            return view["custody"]["outputs_kept"] == view["units"]

        wait_until("the host has all outputs", lambda: all(map(is_kept, job["parts"])))
        for one in volunteers:
            one.stop()
            shutil.rmtree(one.data_dir)
        done = command("job", "results", job["id"], "--output", "out.parquet", *here)
        assert_right(vectors(), TEXTS)
        assert (done["warnings"], done["basis"]["own"]) == ([], 0)
        assert done["basis"]["rows"]["executed"] < len(TEXTS) / 2

        (project.laptop / "submitted" / f"{job['id']}.parts").unlink()  # as in a new data folder
        first = command("job", "results", job["id"], "--output", "first.npz", *here)
        assert "only one part" in first["warnings"][0]


def test_progress_says_how_long_the_work_lasts_and_that_results_may_not_fit():
    found = {"work_s": 7_200, "limit": "host_disk", "lacking_bytes": 0}
    job = {"outlook": found, "custody": {"hosts": 1, "hosted": True}, "reason": ""}
    assert _ahead(job | {"reason": WITHHELD}) == "", "no host is to get such a job"
    line = _ahead(job | {"prepared": False, "preparing": True})
    assert ("work for about 2 h" in line, "no room" in line) == (True, True)
    assert _ahead(job) == "all rows are published"
    assert "awake to publish 3 long rows" in _ahead(job | {"postponed": 3})
    found["lacking_bytes"] = 3 * 2**20
    assert "4 MiB more disk" in _ahead(job)


def test_the_laptop_may_not_leave_while_a_further_part_is_prepared():
    custody = {"blobs": 3, "kept": 3, "copies": 3, "recorded": True}
    job = {"state": "active", "custody": custody, "key_delegate": None}
    wait = CustodyWait(Mock(), 0, "")
    assert [wait.done(job | {"prepared": one}) for one in (False, True)] == [False, True]


def at_a_full_host(**custody):
    """A task whose first part is at the host, and that has three times as many rows to come."""
    found = {"limit": "", "spare_units": None, "lacking_bytes": 3 * 2**20, "need_bytes": 2**20}
    kept = {"blobs": 6, "kept": 3, "signed": 9, "copies": 3, "recorded": True, "hosts": 1}
    return {
        "id": "ab", "state": "active", "parts": [], "key_delegate": None, "prepared": False,
        "rows": {"total": 100}, "unpublished": {"rows": 300}, "volunteers": 0,
        "custody": kept | {"hosted": False, "hosts_connected": 1} | custody,
        "outlook": found | {"at_host": True},
    }  # fmt: skip


def test_a_task_is_refused_at_once_with_what_all_its_rows_need():
    for check in CustodyWait(Mock(), None, "").done, check_further_part:
        with pytest.raises(P2pfleetError, match="8 MiB more disk than the fullest host") as caught:
            check(at_a_full_host(hosts_connected=2))
        assert caught.value.code == ExitCode.UNKEPT


def test_volunteers_may_keep_a_job_that_the_host_has_no_room_for():
    job = at_a_full_host() | {"prepared": True}
    job["outlook"]["at_host"] = False
    with pytest.raises(P2pfleetError, match=r"nothing changed.*4 MiB more disk"):
        CustodyWait(Mock(), 0, "").done(job)
    job["custody"]["kept"] = 6
    assert CustodyWait(Mock(), 0, "").done(job)


def test_the_laptop_may_not_leave_before_the_host_has_told_its_room():
    job, wait = at_a_full_host(hosted=True, kept=6) | {"prepared": True}, CustodyWait(Mock(), 0, "")
    for limit, done in ("no_host", False), ("", True):
        job["outlook"] |= {"limit": limit, "lacking_bytes": 0}
        assert wait.done(job) == done
