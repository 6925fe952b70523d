"""Publishes the host's accelerator, confinement and kernel watchdog whenever they change.

The pool receives them in an inventory. `vmpool doctor` reads them from a file, because it must work
without the pool, and on hosts that have no login for the API.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import msgspec

from host_agent.shell.machine import boot_id
from shared.hardware.host_facts import KernelWatchdog, Virtualization
from shared.process.files import write_atomically

STATUS_FILE: Final = "host-facts.json"
POLL_INTERVAL_S: Final = 2.0


class AgentFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the status file, with the agent process that it describes."""

    boot_id: str
    pid: int
    virtualization: Virtualization
    kernel_watchdog: KernelWatchdog


async def publish_facts(
    data_dir: Path,
    *,
    virtualization: Callable[[], Virtualization],
    kernel_watchdog: Callable[[], KernelWatchdog],
    on_change: Callable[[], None],
) -> None:
    """Keep the status file up to date, and call `on_change` after each change, until cancelled."""
    boot, known, stored = await asyncio.to_thread(boot_id), None, None
    while True:
        facts = AgentFacts(
            boot_id=boot,
            pid=os.getpid(),
            virtualization=virtualization(),
            kernel_watchdog=kernel_watchdog(),
        )
        if known not in (None, facts):
            on_change()
        known = facts
        if facts != stored:
            is_stored = await asyncio.to_thread(_store, data_dir / STATUS_FILE, facts)
            stored = facts if is_stored else None
        await anyio.sleep(POLL_INTERVAL_S)


def _store(file: Path, facts: AgentFacts) -> bool:
    try:
        write_atomically(file, msgspec.json.encode(facts))
    except OSError:
        with suppress(OSError):  # On a full disk, no facts are better than outdated ones.
            file.unlink()
        return False
    return True


def read_facts(data_dir: Path) -> AgentFacts | None:
    """Return the facts of the running agent, or None if it has stored none or no agent runs."""
    try:
        facts = msgspec.json.decode((data_dir / STATUS_FILE).read_bytes(), type=AgentFacts)
    except OSError, msgspec.DecodeError:
        return None
    return facts if facts.boot_id == boot_id() and Path(f"/proc/{facts.pid}").exists() else None
