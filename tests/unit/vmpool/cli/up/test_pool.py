"""How `vmpool up` waits for the processes that it has started."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
import XenAPI

from vmpool.cli.up import pool


@pytest.mark.parametrize("step", ["_add_hosts", "_hosts_are_ready"])
async def test_a_pool_whose_log_is_briefly_unavailable_is_waited_for(
    step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy disk that was told as an internal error."""
    away = [XenAPI.Failure(["HOST_STILL_BOOTING"]), ConnectionRefusedError()]

    def answer(*_: object) -> bool:
        if away:
            raise away.pop()
        return True

    ready = tmp_path / "ready.json"
    ready.write_text('{"server": "http://127.0.0.1"}')
    for each in ("_add_hosts", "_hosts_are_ready"):
        monkeypatch.setattr(pool, each, answer if each == step else lambda *_: True)
    leader = await pool._wait_until_ready(asyncio.Event(), ready, (), [], masters=1)
    assert leader == "http://127.0.0.1"
    assert away == []


async def test_a_permanent_api_error_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> bool:
        raise XenAPI.Failure(["LICENCE_RESTRICTION"])

    ready = tmp_path / "ready.json"
    ready.write_text('{"server": "http://127.0.0.1"}')
    monkeypatch.setattr(pool, "_add_hosts", refuse)
    with pytest.raises(XenAPI.Failure, match="LICENCE_RESTRICTION"):
        await pool._wait_until_ready(asyncio.Event(), ready, (), [], masters=1)


@pytest.mark.parametrize("is_default", [True, False])
def test_a_pool_that_the_cli_would_not_find_says_how_to_select_it(
    is_default: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("VMPOOL_DATA", str(tmp_path if is_default else tmp_path / "other"))
    options = Mock(data=tmp_path, user="root", ready_file=None)
    pool._announce(options, {"master": "http://127.0.0.1:1"}, tmp_path / "password", tmp_path)
    assert (f"export VMPOOL_DATA={tmp_path}" in capsys.readouterr().err) is not is_default
