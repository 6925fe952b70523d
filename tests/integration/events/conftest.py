"""Connects `vmpool.events.follow` to an in-process pool on virtual time."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.integration.events.link import Link
from tests.support.scopes import two_teams
from vmpool import events


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Link]:
    """A pool, which every call of `follow` reaches with a read-only token."""
    (tmp_path / "token").write_text("unused")
    monkeypatch.setenv("VMPOOL_DATA", str(tmp_path))
    monkeypatch.setenv("VMPOOL_PASSWORD_FILE", str(tmp_path / "token"))
    with two_teams() as teams:
        link = Link(teams)
        clock = SimpleNamespace(monotonic=teams.pool.loop.time, sleep=teams.pool.wait)
        monkeypatch.setattr(events, "PoolClient", lambda *_, **__: link)
        monkeypatch.setattr(events, "time", clock)
        yield link
