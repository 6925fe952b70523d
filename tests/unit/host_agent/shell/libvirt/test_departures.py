"""A guest that was reported as migrated away is hidden while libvirt cleans up.

The pool would otherwise treat it as a stale domain.
"""

import asyncio
import threading
from dataclasses import replace

import pytest

from host_agent.shell.libvirt import connection, hypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from shared.protocol.messages import MigrateDomain
from tests.contract.hypervisors import config


async def test_a_guest_that_has_left_is_not_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun, is_tidy = threading.Event(), threading.Event()

    async def has_left(_uri: str, _vm_uuid: str) -> bool:
        return await asyncio.to_thread(has_begun.wait, 300.0)

    def migrate(*_: object) -> None:
        has_begun.set()
        is_tidy.wait(300.0)

    monkeypatch.setattr(hypervisor, "wait_for_hand_over", has_left)
    monkeypatch.setattr(connection.LibvirtConnection, "migrate", migrate)
    host = hypervisor.LibvirtHypervisor(
        LibvirtSettings(uri="test:///default", has_migration_proxy=True)
    )
    await host.open()
    guest, there = (
        config(),
        MigrateDomain(destination_host="b", destination_uri="qemu+tls://b/system", migrate_uri="b"),
    )
    await host.start(guest, paused=False)
    host._emulation = replace(
        host._emulation, driver="qemu"
    )  # libvirt's test driver does not migrate.
    moving = asyncio.create_task(host.migrate(guest.vm_uuid, 1, there))
    try:
        await host.wait_handed_over(guest.vm_uuid)
        assert await host.observe(guest.vm_uuid) is None
        assert guest.vm_uuid not in [each.vm_uuid for each in await host.inventory()]
    finally:
        is_tidy.set()
        await moving
    # What is left after that, as by a libvirtd that died, the pool must know.
    assert await host.observe(guest.vm_uuid) is not None
    await host.destroy(guest.vm_uuid, 1)
    await host.close()
