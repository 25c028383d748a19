"""A user whose services and launcher stay in the test's folder."""

import pytest


@pytest.fixture(autouse=True)
def user(tmp_path, monkeypatch):
    for kind in ("CONFIG", "DATA", "STATE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / "user" / kind.lower()))
    monkeypatch.setattr("p2pfleet.service.systemd.SYSTEM_UNITS", tmp_path / "user" / "system")
    return tmp_path / "user"
