"""Store repair does not touch the files of an unsupported version of nats-server."""

import asyncio
import random
import sys
from pathlib import Path

import pytest

from pool_master.shell.process.nats_server import SUPPORTED_SERIES
from shared.messaging.stores import fetch_store_state
from shared.process.background import in_background
from tests.support.http import LOOPBACK
from tests.support.store_alerts import QueuedAlerts
from tests.unit.vmpool.machine.log_store.stores import TOPICS, Unrepairable
from vmpool.machine.doctor.local_master import check_log_store
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.monitor import StoreMonitor
from vmpool.machine.log_store.server_version import ServerVersion
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

MAJOR, MINOR = max(SUPPORTED_SERIES)
SUPPORTED, NEWER, OLDER = f"{MAJOR}.{MINOR}.99", f"{MAJOR}.{MINOR + 1}.0", "2.11.9"


class CountedRepairs(Unrepairable):
    repairs = 0

    async def repair(self) -> None:
        self.repairs += 1


@pytest.fixture
def prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A Python environment without a nats-server, and a store in a format that looks damaged."""
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr("vmpool.machine.log_store.files.RECHECK_DELAY_S", 0.0)
    monkeypatch.setattr("vmpool.machine.log_store.monitor.ALERT_INTERVAL_S", 0.01)
    monkeypatch.setattr("vmpool.machine.log_store.server_version.read_greeting", lambda *_: None)
    (tmp_path / "bin").mkdir()
    stream = tmp_path / "jetstream/masters/streams" / TOPICS.log_stream
    (stream / "msgs").mkdir(parents=True)
    for name in ("msgs/1.blk", "meta.inf", "meta.sum"):
        (stream / name).write_bytes(b"\x20\0\0\0" * 64)
    return tmp_path


def install(prefix: Path, version: str) -> None:
    draft = prefix / "draft"
    draft.write_text(f"#!/bin/sh\necho nats-server: v{version}\n")
    draft.chmod(0o755)
    draft.replace(prefix / "bin/nats-server")


@pytest.mark.parametrize("version", [NEWER, OLDER, "unknown"])
async def test_only_the_store_of_a_supported_version_is_repaired(
    prefix: Path, version: str
) -> None:
    install(prefix, version)
    bus, mending = MemoryBus(MemoryBroker(random.Random(1)), "n1"), CountedRepairs()
    alerts = QueuedAlerts()
    files = StoreScanner(prefix, gapless=TOPICS.log_stream)
    keeper = StoreMonitor("n1", files, bus, TOPICS, repair_method=mending, pool_alerts=alerts)
    async with in_background(keeper.run), asyncio.timeout(60.0):
        alert, text = await alerts.queue.get()
        assert (alert.name, mending.repairs) == ("LOG_STORE_UNSUPPORTED", 0)
        assert f"is {version}," in text
        # Other machines, including those with an older vmpool, do not rely on this store.
        assert (await fetch_store_state(bus, TOPICS, "n1", is_urgent=True, timeout_s=60.0)).damage

    install(prefix, SUPPORTED)
    await keeper.check()
    assert mending.repairs == 1


def test_the_doctor_reports_the_version_instead_of_damage(prefix: Path) -> None:
    install(prefix, NEWER)
    (finding,) = check_log_store(prefix, "sim")
    assert finding.level == "error"
    assert f"neither checked nor repaired: the version of nats-server is {NEWER}" in finding.text


@pytest.mark.parametrize(
    ("running", "installed", "is_refused"),
    [
        (SUPPORTED, SUPPORTED, False),
        (SUPPORTED, "", False),
        (NEWER, SUPPORTED, True),
        (SUPPORTED, NEWER, True),
    ],
)
async def test_both_the_running_and_the_installed_server_must_be_supported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, running: str, installed: str, is_refused: bool
) -> None:
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / "bin").mkdir()
    assert "unknown" in ServerVersion().check()
    if installed:
        install(tmp_path, installed)

    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b'INFO {"version":"%s"} \r\n' % running.encode())
        writer.close()

    async with await asyncio.start_server(greet, LOOPBACK, 0) as server:
        version = ServerVersion(LOOPBACK, server.sockets[0].getsockname()[1])
        assert bool(await asyncio.to_thread(version.check)) == is_refused
