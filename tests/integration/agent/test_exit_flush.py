"""A stopping agent keeps its lease for as long as its exit would wait for a stalled share."""

import asyncio
import os
import shutil
import signal
import subprocess
from pathlib import Path

import anyio
import pytest

from host_agent.shell.reports.storage_watch import GuestFiles
from host_agent.shell.storage.exit_flush import flush_shared_files
from tests.support.agents import LEASE_S, agent_test_bed
from tests.support.inline_threads import run_inline
from tests.support.pool import until
from vmpool.simulator.world.virtual_time import virtual


@virtual
async def test_an_agent_stops_only_when_its_files_are_flushed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(anyio.to_thread, "run_sync", run_inline)  # Virtual time has no threads.
    flushed = anyio.Event()
    async with agent_test_bed() as pool:
        pool.guest_files = GuestFiles(dict, list, list, flushed.wait)
        async with pool.agent() as agent:
            await anyio.sleep(LEASE_S)
            agent.stop()
            await anyio.sleep(1_000)
            assert agent.lease.may_start()
            flushed.set()
            await anyio.sleep(1_000)
            assert not agent.lease.may_start()


@pytest.mark.nightly
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("bindfs"), reason="needs root and bindfs")
async def test_the_flush_waits_for_a_stalled_share_with_a_written_file(tmp_path: Path) -> None:
    for name in ("export", "mount"):
        (tmp_path / name).mkdir()
    with subprocess.Popen(["bindfs", "-f", tmp_path / "export", tmp_path / "mount"]) as server:  # noqa: ASYNC220
        try:
            until((tmp_path / "mount").is_mount, what="the share is mounted")
            with (tmp_path / "mount/import").open("wb", buffering=0) as file:
                file.write(b"data")
                server.send_signal(signal.SIGSTOP)
                flush = asyncio.create_task(flush_shared_files())
                done, _ = await asyncio.wait({flush}, timeout=1)
                server.send_signal(signal.SIGCONT)
                await flush
        finally:
            server.terminate()
    assert not done
