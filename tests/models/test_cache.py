"""Values that are derived from a model's files outlast a command, but no change of the files."""

from __future__ import annotations

import os

import pytest

from p2pfleet.models import cache


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "model").write_bytes(b"first")
    return path


@pytest.fixture
def command(file, tmp_path):
    """Read ``file`` as a new command would. Returns its content, and whether it was read."""

    def run(key=(), **how):
        reads = []

        def read():
            reads.append(1)
            return file.read_bytes()

        with cache.caching_in(tmp_path / "data"):
            return cache.cached("content", key, read, [file], stored=bytes, **how), bool(reads)

    assert [run(), run()] == [(b"first", True), (b"first", False)]
    return run


@pytest.mark.parametrize("in_place", [True, False])
def test_a_change_is_noticed_although_size_and_modification_time_stay(command, file, in_place):
    before, written = file.stat(), file if in_place else file.with_name("new")
    written.write_bytes(b"other")
    os.utime(written, ns=(before.st_atime_ns, before.st_mtime_ns))
    written.replace(file)
    assert [command(), command()] == [(b"other", True), (b"other", False)]


def test_another_key_or_build_and_an_unusable_value_are_computed_again(command, monkeypatch):
    assert command(usable=lambda _: False)[1]
    assert command(key=1)[1]
    monkeypatch.setattr(cache, "build_id", lambda: "newer")
    assert command(key=1)[1]


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: data[:-1] + b"x"])
def test_a_damaged_value_is_replaced(command, tmp_path, damage):
    (stored,) = (tmp_path / "data" / cache.STORED_FOLDER).iterdir()
    stored.write_bytes(damage(stored.read_bytes()))
    assert [command(), command()] == [(b"first", True), (b"first", False)]


def test_a_file_with_times_in_whole_seconds_is_read_by_every_command(command, monkeypatch):
    monkeypatch.setattr(cache, "change_time_ns", lambda _: 10**9)
    assert [command(), command()] == [(b"first", True)] * 2
