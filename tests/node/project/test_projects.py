"""Project folders: joining several, leaving, and a crash in the middle of it."""

from pathlib import Path

import pytest

from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import DEFAULT_NETWORK, join_network
from p2pfleet.node.project import folders
from p2pfleet.node.project.folders import finish_leaving, leave, make_place, project_folders

BIRDS, STARS, MOTHS = (NetworkFile(NetworkParameters(n)) for n in ("birds", "stars", "moths"))


def joined(home, network):
    folder = make_place(home, network)
    if not (folder / "node.sqlite").exists():
        for name in ("node.sqlite", "work.json"):
            (folder / name).write_text(network.parameters.name)
    (folder / "packs/blobs").mkdir(parents=True, exist_ok=True)
    (folder / "packs/blobs/model").touch()
    return folder


def contents(home):
    """Each project's network, with what its files say."""
    return [
        (
            load_network(one / "network.toml").parameters.name,
            (one / "node.sqlite").read_text(),
            (one / "work.json").read_text(),
        )
        for one in project_folders(home)
    ]


def test_leaving_the_first_project_promotes_the_next_and_joining_again_restores_it(tmp_path):
    assert joined(tmp_path, BIRDS) == tmp_path
    (tmp_path / "node.sqlite").write_text("credit")
    (tmp_path / "mqtt-password").write_text("the owner's own file")
    folders.set_share(joined(tmp_path, STARS), 3)

    leave(tmp_path, tmp_path)

    assert contents(tmp_path) == [("stars",) * 3]
    assert folders.share_of(tmp_path) == 3
    assert (tmp_path / "mqtt-password").exists()
    assert [one.parent.parent for one in tmp_path.rglob("model")] == [tmp_path / "packs"]
    assert folders.share_of(joined(tmp_path, BIRDS)) == 1
    assert contents(tmp_path) == [("stars",) * 3, ("birds", "credit", "birds")]
    assert list((tmp_path / "left").iterdir()) == []


def test_a_publishers_own_data_is_kept(tmp_path):
    joined(tmp_path, BIRDS)
    (tmp_path / "submitted").mkdir()
    (tmp_path / "submitted/job").touch()
    leave(tmp_path, tmp_path)
    assert project_folders(tmp_path) == []
    assert len(list(tmp_path.glob("left/*/packs/blobs/model"))) == 1


def test_a_crash_at_any_step_of_leaving_mixes_and_loses_nothing(tmp_path, monkeypatch):
    class Crash(BaseException):
        pass

    steps = 0

    def counted(real):
        def step(*arguments, **options):
            nonlocal steps
            steps -= 1
            if steps == -1:
                raise Crash
            return real(*arguments, **options)

        return step

    for name in ("rename", "replace", "unlink"):
        monkeypatch.setattr(Path, name, counted(getattr(Path, name)))
    for crash_at in range(100):
        home, steps = tmp_path / str(crash_at), -1
        joined(home, BIRDS), joined(home, STARS)
        (home / folders.LEAVING).touch()
        steps = crash_at
        try:
            finish_leaving(home)
            break
        except Crash:
            finish_leaving(home)
        assert (contents(home), project_folders(home)) == ([("stars",) * 3], [home])
        make_place(home, BIRDS)
        assert contents(home) == [("stars",) * 3, ("birds",) * 3]
    assert 10 < crash_at < 99


def test_the_network_of_a_plain_init_gives_way_unless_it_had_work(tmp_path):
    unused, used = tmp_path / "unused", tmp_path / "used"
    join_network(unused, DEFAULT_NETWORK)
    joined(used, DEFAULT_NETWORK)
    assert folders.place_for(unused, BIRDS) == make_place(unused, BIRDS) == unused
    assert folders.place_for(used, BIRDS) == make_place(used, BIRDS) != used
    assert [len(project_folders(one)) for one in (unused, used)] == [1, 2]


def test_projects_divide_the_disk_and_only_the_first_has_the_configured_ports(tmp_path):
    for network in (BIRDS, STARS, MOTHS):
        joined(tmp_path, network)
    (tmp_path / "node.toml").write_text(
        'disk_mb = 900\nbulk_port = 4742\nlisten = ["/ip4/127.0.0.1/tcp/4741"]\n'
        'announce = ["/ip4/203.0.113.7/tcp/4741"]\n[energy]\nbased_on = "none"\n'
    )
    found = folders.project_configs(load_config(None, data_dir=tmp_path))
    assert [(one.network, one.disk_mb, one.custody_mb) for one in found] == [
        (one, 300, 75) for one in (BIRDS, MOTHS, STARS)
    ]
    assert [(one.listen[0][-5:], one.bulk_port, len(one.announce)) for one in found] == [
        ("/4741", 4742, 1), ("tcp/0", 0, 0), ("tcp/0", 0, 0),
    ]  # fmt: skip


def test_one_project_too_many_is_refused(tmp_path):
    for number in range(folders.PROJECTS_MAX):
        make_place(tmp_path, NetworkFile(NetworkParameters(f"n{number}")))
    with pytest.raises(P2pfleetError, match="at most 8 projects"):
        make_place(tmp_path, BIRDS)
