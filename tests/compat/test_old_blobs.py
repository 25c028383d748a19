"""The blob index of version 3: an upgrade deletes what ended jobs of others left, and no more."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from p2pfleet.core.model.ids import cid_text
from p2pfleet.runtime.crypto.signing import stored_manifest
from tests.archives import extract
from tests.compat.releases import before
from tests.support.node.stored_jobs import Node

DATA = Path(__file__).with_name("data")


def blobs(folder):
    return {one.name for one in (folder / "packs" / "blobs").rglob("*") if one.is_file()}


def execute(file, statement):
    with closing(sqlite3.connect(file)) as connection, connection:
        return connection.execute(statement).fetchall()


@pytest.mark.parametrize("release", before("0.6.0"))
@pytest.mark.parametrize("rebuilt", [False, True])
def test_a_publisher_keeps_every_blob(tmp_path, release, rebuilt):
    extract((DATA / release / "data-folder.tar.xz").read_bytes(), tmp_path)
    folder, index = tmp_path / "data", tmp_path / "data" / "packs" / "packs.sqlite"
    before = blobs(folder)
    assert before
    assert execute(index, "PRAGMA user_version") == [(3,)]
    if rebuilt:  # as that release did after the loss of its index
        execute(index, "DELETE FROM pins")
    Node(folder).close()
    assert (blobs(folder), execute(index, "PRAGMA user_version")) == (before, [(4,)])


@pytest.mark.parametrize("ended", [False, True])
def test_a_host_keeps_an_open_job_and_only_the_model_of_an_ended_one(tmp_path, ended):
    extract((DATA / "0.5.0" / "tasks" / "stored.tar.xz").read_bytes(), tmp_path)
    folder = tmp_path / "hosted" / "host-0"
    before = blobs(folder)
    if ended:  # as that release ended a job
        execute(folder / "node.sqlite", "UPDATE jobs SET state = 'completed'")
        execute(folder / "packs" / "packs.sqlite", "DELETE FROM pins")
    with closing(Node(folder)) as node:
        models = {cid_text(stored_manifest(one.manifest).model) for one in node.store.jobs()}
    assert models < before
    assert blobs(folder) == (models if ended else before)
