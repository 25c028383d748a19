"""The owner's key is lost in the middle of a task."""

from contextlib import closing

import pytest

from p2pfleet import Client, JobWarning
from p2pfleet.adapters.store.identity import load_or_create_identity, put_identity
from p2pfleet.config.network_file import load_network
from tests.e2e.owner import moves
from tests.e2e.owner.program import open_program
from tests.e2e.owner.project import OUTPUT, OWNER, Project
from tests.e2e.owner.rows import ALL_ROWS, read_table, stored_results
from tests.e2e.owner.sequence import UNITS

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.fixture
def project(tmp_path_factory, tmp_path):
    with (
        open_program(None, tmp_path_factory.mktemp("code")) as program,
        closing(Project(program, tmp_path, OWNER, parts=False)) as project,
    ):
        project.create()
        yield project


def interrupt_task(project):
    """Stop the task's command once it has checked some rows, and return those."""

    def checked():
        return {one.row for one in stored_results(project.folder / OWNER, "'settled'").voted}

    moves.embed("", project)
    with project.volunteers_working(quick_units=UNITS // 3):
        project.wait("some rows are checked", checked)
    project.shut_down()
    assert checked() < ALL_ROWS
    return checked()


def finish_task(project):
    moves.embed("", project)
    with project.volunteers_working(quick_units=UNITS):
        project.wait("the table", lambda: project.waiting.ended)
    assert project.waiting.code == 0, project.waiting
    assert read_table(project.folder / OUTPUT).right == ALL_ROWS
    project.run(OWNER, "verify", OUTPUT)


@pytest.mark.parametrize("replaced", [False, True], ids=["damaged", "replaced"])
def test_a_recovery_reuses_the_checked_rows_and_announces_the_others(project, replaced):
    checked, key = interrupt_task(project), project.folder / OWNER / "identity.key"
    key.write_text("half a")
    if replaced:
        key.unlink()
        put_identity(key, project_key(key))  # as release 0.7.0 did by itself
    moves.change_key("recover {link} --recovery-file recovery-key", project)
    recovery = next(one for _, one, _ in project.commands if "recover" in one.words)
    assert recovery.code == 0, recovery
    assert 0 < recovery.document["units_at_stake"] < UNITS

    (aside,) = (project.folder / OWNER).glob("identity-*")
    for _ in range(2):  # the node of the first command must leave the rows in the store
        words = "job", "results", project.task, "--output", "old.parquet"
        saved = project.attempt(f"{OWNER}/{aside.name}", *words)
        assert (saved.code, "without evidence" in saved.stderr) == (1, True), saved
        assert "project recover" not in saved.stderr
        assert read_table(project.folder / "old.parquet").right == checked

    project.stop(*project.volunteers)
    project.volunteers.clear()
    project.add_volunteers(2)
    finish_task(project)
    assert {one.row for one in stored_results(project.folder / OWNER).voted} == ALL_ROWS - checked


def project_key(file):
    """Return a new seed that fits the network of the folder with ``file``."""
    terms = load_network(file.with_name("network.toml")).terms
    return load_or_create_identity(file.parent.with_name("spare.key"), terms)


def test_a_missing_key_stops_commands_and_its_copy_finishes_the_task(project):
    interrupt_task(project)
    jobs, key = project.own_jobs(), project.folder / OWNER / "identity.key"
    copy = key.replace(project.folder / "copy")
    stopped = project.attempt(OWNER, "job", "results", project.task, "--so-far", "--output", OUTPUT)
    assert (stopped.code, "identity.key is missing" in stopped.stderr) == (6, True), stopped
    assert not key.exists()
    put_identity(key, project_key(key))
    refused = project.attempt(OWNER, "job", "cancel", project.task)
    assert (refused.code, "identity.key is not the key" in refused.stderr) == (1, True), refused
    with pytest.warns(JobWarning, match="identity.key is not the key"):
        Client(data_dir=key.parent).start().close()
    copy.replace(key)
    finish_task(project)
    assert project.own_jobs() == jobs


def test_another_key_is_not_imported_over_the_open_jobs_of_a_damaged_one(project):
    moves.embed("", project)
    project.shut_down()
    moves.identity(project, project.volunteers[0], "export", "other.key")
    (key := project.folder / OWNER / "identity.key").write_text("half a")
    words = "import", "other.key", "--passphrase-file", "passphrase"
    refused = project.attempt(OWNER, "identity", *words)
    assert (refused.code, "another identity" in refused.stderr) == (2, True)
    assert key.read_text() == "half a"

    jobs = sorted(one.name for one in key.parent.glob("submitted/*.json"))
    project.run(OWNER, "identity", *words, "--replace", "--no-collect")
    assert key.with_suffix(".damaged").read_text() == "half a"
    assert sorted(one.name for one in key.parent.glob("identity-lost-*/submitted/*.json")) == jobs
    assert (bool(jobs), (key.parent / "submitted").exists()) == (True, False)
