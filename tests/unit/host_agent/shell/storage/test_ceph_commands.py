"""Ceph's tools can crash."""

import signal
from typing import Any

import pytest

from host_agent.shell.storage.ceph.commands import Rbd, RbdError
from shared.process.background import wait_for_exit
from shared.protocol.storage import StorageConfig

RBD = Rbd(StorageConfig(sr_uuid="sr", type="rbd", device_config={"hosts": "mon", "pool": "vms"}))


async def test_a_query_that_crashes_is_repeated_once(monkeypatch: pytest.MonkeyPatch) -> None:
    crashes = [True, False, True, True, False]

    async def run(*_arguments: Any, **_options: Any) -> bytes:
        if crashes.pop(0):
            raise RbdError(-signal.SIGABRT, "crashed")
        return b"[]"

    monkeypatch.setattr(Rbd, "run", run)
    assert await RBD.query("ls") == []
    with pytest.raises(RbdError, match="crashed"):
        await RBD.query("ls")


async def test_the_error_of_a_crash_has_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    script = "echo FAILED ceph_assert >&2; seq 1000 >&2; kill -ABRT $$"
    monkeypatch.setattr(Rbd, "_options", lambda *_: ["-c", script])
    with pytest.raises(RbdError, match="FAILED ceph_assert"):
        await RBD._execute(("sh",), ("du",), wait_for_exit)
