"""``identity``: it moves to another machine whole, and never runs in two places unasked."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest
from nacl import pwhash

from p2pfleet.adapters.store import load_or_create_identity, lock_data_dir
from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import parse_peer
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from tests.cli.conftest import Invoke, document

SECRET = "five words are long enough"


@pytest.fixture(autouse=True)
def quick_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """The least that libsodium takes; the real limits have a test of their own."""
    monkeypatch.setattr(pwhash.argon2id, "OPSLIMIT_MODERATE", pwhash.argon2id.OPSLIMIT_MIN)
    monkeypatch.setattr(pwhash.argon2id, "MEMLIMIT_MODERATE", pwhash.argon2id.MEMLIMIT_MIN)


@pytest.fixture
def words(tmp_path: Path) -> Path:
    """The file with the passphrase."""
    file = tmp_path / "words"
    file.touch(0o600)
    file.write_text(f"{SECRET}\n")
    return file


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def test_an_identity_comes_to_a_new_machine_with_its_network(
    invoke: Invoke, tmp_path: Path, words: Path
) -> None:
    owner = parse_peer("12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN")
    parameters = NetworkParameters("lab", owner=owner, closed=True, testnet=True, puzzle_bits=3)
    closed = NetworkFile(parameters, swarm_key=b"k" * 32)
    save_network(tmp_path / "lab.toml", closed)
    made = document(invoke("init", "--network", "lab.toml", "--data-dir", "old", "--json"))
    (tmp_path / "old" / "admission").write_bytes(b"let in")
    other = "12D3KooWL4ai7V77V2z6h8S3bAD41ZSL6oLXFuEHweryEvTcn4pw"
    assert invoke("machines", "add", "car", other, "--data-dir", "old").exit_code == 0
    shown = document(invoke("identity", "show", "--data-dir", "old", "--json"))
    assert shown["peer"] == made["peer"]
    assert shown["network"]["id"] == closed.id.hex()

    told = invoke("identity", "export", "me", "--data-dir", "old", "--passphrase-file", words)
    assert told.exit_code == 0, told.output
    assert "must not run in two places" in told.stderr
    file = tmp_path / "me"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    seed = load_or_create_identity(tmp_path / "old" / "identity.key")
    assert seed not in file.read_bytes()
    assert b"lab" not in file.read_bytes()

    come = invoke("identity", "import", "me", "--data-dir", "new", "--passphrase-file", words)
    assert come.exit_code == 0, come.output
    new = tmp_path / "new"
    assert load_or_create_identity(new / "identity.key") == seed
    assert load_network(new / "network.toml") == closed
    assert (new / "admission").read_bytes() == b"let in"
    listed = document(invoke("machines", "--data-dir", "new", "--json"))["machines"]
    assert [one["name"] for one in listed] == ["car"]
    assert "p2pfleet init" in come.stdout
    assert document(invoke("init", "--data-dir", "new", "--json"))["peer"] == made["peer"]


def test_a_folder_that_gave_its_identity_away_starts_again_only_with_it(
    invoke: Invoke, home: Path, words: Path
) -> None:
    invoke("init")
    before = contents(home)
    moved = invoke("identity", "export", "me", "--move", "--passphrase-file", words)
    assert moved.exit_code == 0, moved.output
    refused = invoke("run", "--agree", "--json")
    assert refused.exit_code == ExitCode.USAGE
    assert "moved to another machine" in document(refused)["error"]["message"]
    assert invoke("identity", "show").exit_code == ExitCode.USAGE
    assert invoke("doctor").exit_code == ExitCode.FAILED
    back = invoke("identity", "import", "me", "--passphrase-file", words, "--json")
    assert back.exit_code == 0, back.output
    assert document(back)["replaced"] is None
    after = contents(home)
    assert {name: after[name] for name in before} == before


def test_a_running_node_does_not_lose_its_identity_under_way(
    invoke: Invoke, home: Path, words: Path, tmp_path: Path
) -> None:
    invoke("init")
    before = (home / "identity.key").read_bytes()
    with lock_data_dir(home):
        refused = invoke("identity", "export", "me", "--move", "--passphrase-file", words)
    assert refused.exit_code == ExitCode.FAILED
    assert "Stop that node" in refused.stderr
    assert (home / "identity.key").read_bytes() == before
    assert not (tmp_path / "me").exists()


def test_another_identity_gives_way_only_when_told_and_is_kept(
    invoke: Invoke, home: Path, tmp_path: Path, words: Path
) -> None:
    here = document(invoke("init", "--json"))["peer"]
    other = document(invoke("init", "--data-dir", "other", "--json"))["peer"]
    (home / "node.sqlite").write_bytes(b"jobs of before")
    invoke("identity", "export", "me", "--data-dir", "other", "--passphrase-file", words)
    before = contents(home)
    refused = invoke("identity", "import", "me", "--passphrase-file", words)
    assert refused.exit_code == ExitCode.USAGE
    assert here in refused.stderr
    assert "credit" in refused.stderr
    assert {n: b for n, b in contents(home).items() if n in before} == before

    taken = invoke("identity", "import", "me", "--replace", "--passphrase-file", words, "--json")
    assert taken.exit_code == 0, taken.output
    assert document(invoke("identity", "show", "--json"))["peer"] == other
    aside = Path(document(taken)["replaced"])
    assert contents(aside) == {
        "identity.key": before["identity.key"], "node.sqlite": b"jobs of before"
    }  # fmt: skip
    assert not (home / "node.sqlite").exists()


def test_an_identity_is_not_taken_into_another_network(
    invoke: Invoke, home: Path, tmp_path: Path, words: Path
) -> None:
    invoke("init")
    save_network(tmp_path / "other.toml", NetworkFile(NetworkParameters("other", testnet=True)))
    invoke("init", "--network", "other.toml", "--data-dir", "there")
    invoke("identity", "export", "me", "--data-dir", "there", "--passphrase-file", words)
    before = contents(home)
    refused = invoke(
        "identity", "import", "me", "--data-dir", home, "--replace", "--passphrase-file", words
    )
    assert refused.exit_code == ExitCode.USAGE
    assert "belongs to the network 'p2pfleet'" in refused.stderr
    assert contents(home) == before
    # Without a folder it goes where that network's own is.
    come = document(invoke("identity", "import", "me", "--passphrase-file", words, "--json"))
    assert Path(come["data_dir"]).parent == home / "networks"


def test_a_wrong_passphrase_and_a_damaged_file_change_nothing(
    invoke: Invoke, home: Path, tmp_path: Path, words: Path
) -> None:
    invoke("init", "--data-dir", "old")
    invoke("identity", "export", "me", "--data-dir", "old", "--passphrase-file", words)
    good = (tmp_path / "me").read_bytes()
    wrong = tmp_path / "wrong"
    wrong.touch(0o600)
    wrong.write_text("another passphrase")
    refused = invoke("identity", "import", "me", "--passphrase-file", wrong)
    assert refused.exit_code == ExitCode.FAILED
    assert "does not open" in refused.stderr
    for damaged in (
        b"", b"hello", good[:-40], good[:200], good.replace(b"export 1", b"export 2"),
        good[:100] + b"!" + good[101:], good.splitlines()[0] + b"\n", b"\0" * 5_000_000,
    ):  # fmt: skip
        (tmp_path / "bad").write_bytes(damaged)
        refused = invoke("identity", "import", "bad", "--passphrase-file", words)
        assert refused.exit_code != 0
        assert "Internal error" not in refused.stderr
    assert not home.exists()


def test_a_backup_replaces_a_damaged_key_and_the_records_stay(invoke, home, words):
    invoke("init")
    invoke("identity", "export", "me", "--passphrase-file", words)
    key = (home / "identity.key").read_text()
    (home / "identity.key").write_text("half a")
    (home / "node.sqlite").touch()
    assert invoke("identity", "import", "me", "--passphrase-file", words).exit_code == 0
    assert (home / "identity.key").read_text() == key
    assert (home / "identity.damaged").read_text() == "half a"
    assert (home / "node.sqlite").exists()


def test_the_passphrase_is_asked_for_twice_and_is_long(
    invoke: Invoke, home: Path, tmp_path: Path, words: Path
) -> None:
    from click.testing import CliRunner

    from p2pfleet.cli.main import cli

    invoke("init")

    def typed(text: str, name: str) -> int:
        return CliRunner().invoke(cli, ["identity", "export", name], input=text).exit_code

    assert typed(f"{SECRET}\n{SECRET}\n", "good") == 0
    assert typed("short\nshort\n", "bad") == ExitCode.USAGE
    assert typed(f"{SECRET}\nsomething else\n", "bad") != 0
    assert not (tmp_path / "bad").exists()
    words.chmod(0o644)
    told = invoke("identity", "export", "bad", "--passphrase-file", words)
    assert told.exit_code == ExitCode.USAGE
    assert "chmod 600" in told.stderr
    assert invoke("identity", "export", "good", "--passphrase-file", words).exit_code != 0


def test_the_key_takes_256_mib_to_try(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from p2pfleet.adapters.store import identity_export

    monkeypatch.undo()
    asked = []

    def kdf(size: int, text: bytes, salt: bytes, opslimit: int, memlimit: int) -> bytes:
        asked.append((opslimit, memlimit))
        raise MemoryError

    monkeypatch.setattr(pwhash.argon2id, "kdf", kdf)
    export = identity_export.Export(bytes(32), "", b"", 0)
    with pytest.raises(P2pfleetError, match="not enough memory"):
        identity_export.write_export(tmp_path / "me", export, SECRET)
    assert asked == [(3, 256 * 2**20)]
