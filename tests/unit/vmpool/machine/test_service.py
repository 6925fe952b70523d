"""The main loop of the machine service."""

import asyncio
import threading
from pathlib import Path

import pytest

from shared.process import internal_errors
from shared.process.periodic_jobs import PeriodicJobs
from tests.e2e.maintenance import plan_of
from vmpool.machine import service
from vmpool.machine.config.machine_files import Identity
from vmpool.machine.config.plan import Plan, Revoked
from vmpool.machine.log_store.system_disk import Ballast
from vmpool.machine.service import Member
from vmpool.machine.system.services import SystemdServices


async def test_a_revoked_machine_does_not_restart_a_task_whose_cleanup_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, tasks = plan_of(tmp_path, ["10.0.0.1"]), list[asyncio.Task[object] | None]()
    decided, serving = asyncio.Event(), threading.Event()

    async def serve() -> None:
        tasks.append(task := asyncio.current_task())
        assert task is not None
        serving.set()
        task.add_done_callback(lambda _: decided.set())
        if len(tasks) > 1:
            decided.set()
            return
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("the cleanup has failed")

    def synchronize(_member: Member) -> Plan:
        assert serving.wait(30)
        raise Revoked("revoked")

    async def do_nothing(*_arguments: object) -> None:
        pass

    monkeypatch.setattr(internal_errors, "RESTART_DELAY_S", 0.0)
    for name, value in {
        "ROOT": tmp_path,
        "is_clone": lambda: False,
        "has_systemd": lambda: True,
        "_redirect_clients": do_nothing,
        "_master_tasks": lambda *_: {"server": serve},
    }.items():
        monkeypatch.setattr(service, name, value)
    monkeypatch.setattr(Ballast, "__init__", lambda *_: None)
    monkeypatch.setattr(PeriodicJobs, "runner", lambda *_: do_nothing)
    monkeypatch.setattr(Identity, "load", lambda _: Identity.new())
    monkeypatch.setattr(SystemdServices, "start", do_nothing)
    monkeypatch.setattr(Member, "machine", lambda _, plan: plan.members[0])
    monkeypatch.setattr(Member, "synchronize", synchronize)
    monkeypatch.setattr(Member, "leave", do_nothing)

    async with asyncio.TaskGroup() as group:
        running = group.create_task(service._run(store))
        await decided.wait()
        running.cancel()
    assert len(tasks) == 1
