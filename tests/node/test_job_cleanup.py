"""Own jobs go from the disk: on request, or when room is needed and somebody has their results."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.adapters.store.identity import load_or_create_identity
from p2pfleet.adapters.store.pack_index import PackIndex
from p2pfleet.cli.main import cli
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import JobId, cid_of
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.job_cleanup import FinishedJobs
from p2pfleet.publishing.node.submit.rows.staging import StagedRows
from tests.support.node.stored_jobs import MODEL, TABLE, Publisher


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[Callable[[], Publisher]]:
    known: list[Publisher] = []

    def opener() -> Publisher:
        known.append(Publisher(tmp_path))
        return known[-1]

    yield opener
    for each in known:
        each.close()


def refused(shelf: FinishedJobs, job: JobId) -> P2pfleetError:
    with pytest.raises(P2pfleetError) as caught:
        shelf.unfetched([job])
    return caught.value


def test_a_removed_job_frees_the_disk_but_for_what_others_use(
    opened: Callable[[], Publisher],
) -> None:
    here = opened()
    first, second = here.publish(1), here.publish(2)

    assert here.remove(first) == 300

    assert here.packs.used_bytes == len(MODEL) + len(TABLE) + 300
    assert (here.has(1), here.has(2)) == (False, True)
    assert here.store.find_jobs(first.hex()) == []
    assert here.store.units(first) == []
    assert [note.stem for note in here.notes.iterdir()] == [second.hex()]
    here.remove(second)
    assert here.packs.used_bytes == 0


def test_what_goes_on_or_is_another_s_is_refused_with_what_to_do(
    opened: Callable[[], Publisher],
) -> None:
    here = opened()
    active, strange = here.publish(1, state="active"), here.publish(2, own=False)
    assert f"p2pfleet job cancel {active.hex()[:12]}" in refused(here.shelf, active).advice
    assert refused(here.shelf, strange).code == ExitCode.USAGE
    assert here.has(1)


def test_results_that_nobody_has_fetched_are_named(
    opened: Callable[[], Publisher],
) -> None:
    here = opened()
    fetched, not_yet = here.publish(1), here.publish(2)
    here.shelf.fetched(fetched)

    assert here.shelf.unfetched([fetched, not_yet]) == [not_yet]


def test_fetched_jobs_make_room_the_oldest_first_and_others_never(
    opened: Callable[[], Publisher],
) -> None:
    here = opened()
    jobs = [here.publish(number) for number in range(4)]
    running = here.publish(4, state="active")  # 1910 of 2000 bytes
    for job in (*jobs[1:3], running):
        here.shelf.fetched(job)

    here.publish(5)
    assert [here.has(number) for number in range(6)] == [True, False, True, True, True, True]
    here = opened()  # a restart changes nothing
    here.publish(6)
    assert [here.has(number) for number in range(5)] == [True, False, False, True, True]
    with pytest.raises(P2pfleetError, match="disk quota") as caught:
        here.publish(7)
    assert "disk_mb" in caught.value.advice


class Killed(BaseException):
    """In place of SIGKILL: nothing after it runs."""


@pytest.mark.parametrize(
    ("where", "call"),
    [(SqliteStore, "apply"), (Path, "unlink"), (PackIndex, "remove"), (PackIndex, "unpin")],
)
@pytest.mark.parametrize("after", [False, True])
def test_a_removal_that_is_killed_is_finished_at_the_next_start(
    opened: Callable[[], Publisher], where: Any, call: str, after: bool
) -> None:
    here = opened()
    job, other = here.publish(1), here.publish(2)
    real = getattr(where, call)

    def killed(*arguments: Any, **named: Any) -> None:
        if after:
            real(*arguments, **named)
        raise Killed

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        patch.setattr(where, call, killed)
        here.remove(job)
        pytest.fail("it was not killed")

    here = opened()
    here.shelf.tidy()

    begun = (where, after) != (SqliteStore, False)
    assert bool(here.store.find_jobs(job.hex())) is not begun
    assert here.has(1) is not begun
    assert here.has(2)
    kept = {other.hex()} if begun else {job.hex(), other.hex()}
    assert {note.stem for note in here.notes.iterdir()} == kept


def test_the_command_works_where_no_node_runs(tmp_path: Path) -> None:
    network = NetworkFile(NetworkParameters("testnet-here", testnet=True))
    save_network(tmp_path / "network.toml", network)
    config = 'roles = ["publisher"]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\n'
    (tmp_path / "node.toml").write_text(config)
    (tmp_path / "packs").mkdir()
    load_or_create_identity(tmp_path / "identity.key")
    here = Publisher(tmp_path)
    jobs = [here.publish(number) for number in range(3)]
    here.shelf.fetched(jobs[0])
    here.close()

    def remove(*words: str) -> Any:
        command = ["job", "remove", *words, "--data-dir", str(tmp_path), "--json"]
        return json.loads(CliRunner().invoke(cli, command).stdout)

    assert remove(jobs[0].hex(), jobs[1].hex())["unfetched"] == [jobs[1].hex()]
    assert remove(jobs[0].hex())["freed_bytes"] == 300
    assert remove(jobs[1].hex(), jobs[2].hex()[:12], "--yes")["freed_bytes"] == 1010


def test_a_start_lets_go_of_what_a_killed_process_held(opened: Callable[[], Publisher]) -> None:
    here = opened()
    own = here.publish(1)
    here.packs.pin(b"about to publish", [cid_of(MODEL)])

    here.shelf.tidy()

    assert here.packs.owners() == [own]


def test_a_start_unpins_a_deleted_job_but_not_an_own_one_that_the_store_lost(
    opened: Callable[[], Publisher],
) -> None:
    here, deleted, lost = opened(), b"d" * 32, b"l" * 32
    (here.notes / f"{lost.hex()}.json").write_text("{}")
    for job in (deleted, lost):
        here.packs.pin(job, [cid_of(MODEL)])
    here.shelf.tidy()
    assert here.packs.owners() == [lost]


def test_row_indexes_go_with_their_job_and_staged_ones_at_the_next_start(
    opened: Callable[[], Publisher],
) -> None:
    publisher = opened()
    removed, kept = publisher.publish(1), publisher.publish(2)
    for job in (removed, kept):
        (publisher.notes / f"{job.hex()}.rows.arrow").write_text("rows")
    StagedRows(publisher.notes).path.write_text("of a node that was killed")
    publisher.remove(removed)
    publisher.shelf.tidy()
    left = sorted(path.name for path in publisher.notes.iterdir())
    assert left == [f"{kept.hex()}.json", f"{kept.hex()}.rows.arrow"]
