"""`vmpool pool proxy` does not report success if it has stored no password."""

from io import BytesIO, TextIOWrapper

import pytest

from vmpool.cli.pool.proxy import read_password
from vmpool.client.errors import UsageError


def test_an_empty_password_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(b"secret\n")))
    assert read_password("alice") == "secret"
    with pytest.raises(UsageError, match="password of alice is empty"):
        read_password("alice")
