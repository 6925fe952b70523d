"""Running a machine's services without systemd."""

import asyncio
from pathlib import Path

import pytest

from vmpool.machine.system import services


async def test_the_packaged_units_override_older_units_in_a_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed, shipped, is_new = tmp_path / "etc", tmp_path / "opt", tmp_path / "new"
    for folder, command in ((installed, "/bin/false"), (shipped, f"/bin/mkfifo {is_new}")):
        folder.mkdir()
        (folder / "vmpool-nats.service").write_text(f"[Service]\nExecStart={command}\n")
    monkeypatch.setattr(services, "SYSTEMD", installed)
    monkeypatch.setattr(services, "UNITS", shipped)
    monkeypatch.setattr(services, "LOGS", tmp_path)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        children = services.ChildServices(group)
        await children.start()
        while not is_new.exists():  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.01)
        children.remove("vmpool-nats")
        await children.start()
    assert not [*installed.iterdir()]


async def test_a_service_gets_the_timer_slack_of_its_unit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told, slack_ns = tmp_path / "told", ""
    told.touch()
    command = f"/bin/cp /proc/self/timerslack_ns {told}"
    unit = f"[Service]\nExecStart={command}\nTimerSlackNSec=50000000\n"
    (tmp_path / "vmpool-nats.service").write_text(unit)
    for name in ("SYSTEMD", "UNITS", "LOGS"):
        monkeypatch.setattr(services, name, tmp_path)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        children = services.ChildServices(group)
        await children.start()
        # Store the value, because the process restarts repeatedly and truncates the file each time.
        while not (slack_ns := told.read_text()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.01)
        children.remove("vmpool-nats")
        await children.start()
    assert int(slack_ns) == 50_000_000


async def test_a_restarted_service_is_a_new_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script, started = tmp_path / "run", tmp_path / "started"
    script.write_text(f"echo $$ >>{started}\nexec sleep 100\n")
    unit = tmp_path / "vmpool-agent.service"
    unit.write_text(f"[Service]\nExecStart=/bin/sh {script}\n")
    for name in ("SYSTEMD", "UNITS", "LOGS"):
        monkeypatch.setattr(services, name, tmp_path)

    async def until_started(times: int) -> None:
        while not started.exists() or len(started.read_text().split()) < times:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.01)

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        children = services.ChildServices(group)
        await children.start()
        await until_started(1)
        children.restart(unit.name)
        await until_started(2)
        children.remove(unit.name)
        await children.start()
