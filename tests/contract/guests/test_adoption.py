"""Adopting a running foreign guest puts it under vmpool's split-brain protection."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

import libvirt
import msgspec
import pytest

from host_agent.shell.hypervisors import libvirt_targets
from host_agent.shell.lease.watchdog_guests import GuestTracker
from host_agent.shell.libvirt.process import ignoring, open_libvirt
from host_agent.shell.ports.hypervisor import Hypervisor
from shared.protocol.fencing_exemptions import NONE_UNBOUND
from shared.protocol.messages import DomainChange, DomainConfig, DomainState
from shared.protocol.requests.found_domains import HARDWARE, FindDomains, FoundDomain
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import OperationNotAllowed
from tests.contract.hypervisors import (
    EMBEDDED,
    config,
    embedded_root_folder,
    listening,
    running_hypervisor,
)

pytestmark = pytest.mark.libvirt

OWN_NAME = "vmpool-0f7d9b0e-5d5c-4a51-8a0e-3f6d7b1c2a90"


@asynccontextmanager
async def foreign(folder: Path, name: str) -> AsyncIterator[tuple[Hypervisor, Any]]:
    """A host's hypervisor, and a guest that it did not start."""
    disk = folder / "disk"
    disk.write_bytes(bytes(1 << 20))
    definition = f"""<domain type='qemu'><name>{name}</name><memory unit='MiB'>64</memory>
      <os><type arch='x86_64' machine='q35'>hvm</type></os><devices><disk type='file'>
      <driver type='raw'/><source file='{disk}'/><target dev='vda'/></disk></devices></domain>"""
    async with running_hypervisor(EMBEDDED) as hypervisor:
        domain = open_libvirt(uri()).defineXML(definition)
        domain.create()
        try:
            yield hypervisor, domain
        finally:
            for end in (domain.destroy, domain.undefine):
                with ignoring(libvirt.VIR_ERR_NO_DOMAIN, libvirt.VIR_ERR_OPERATION_INVALID):
                    end()


def uri() -> str:
    return f"qemu:///embed?root={embedded_root_folder()}"


async def described(hypervisor: Hypervisor) -> FoundDomain:
    (found,) = (await hypervisor.find_domains(FindDomains())).domains
    return found


def wanted(found: FoundDomain, own: str, incarnation: int = 7) -> DomainConfig:
    """What a master asks to adopt it, with another name for its disk."""
    return config(
        incarnation,
        vm_uuid=found.uuid,
        adopts=True,
        platform={HARDWARE: found.hardware},
        disks=(DiskConfig(device="vda", source=own, format="raw"),),
    )


def watched() -> list[int]:
    """The processes that a watchdog would kill now."""
    targets, tracker = libvirt_targets(uri(), NONE_UNBOUND), GuestTracker(pytest.fail)
    tracker.select(asdict(targets))
    tracker.scan()
    assert Path(targets.launcher_pid_file).read_text().strip().isdigit()
    return [guest.pid for guest in tracker.targets()]


async def test_an_adopted_guest_keeps_running_and_stops_when_its_hosts_lease_expires(
    tmp_path: Path,
) -> None:
    async with foreign(tmp_path, "web") as (hypervisor, domain):
        found = await described(hypervisor)
        assert (found.name, found.obstacles, found.disks[0].size) == ("web", (), 1 << 20)
        own = tmp_path / OWN_NAME
        process = domain.ID()
        assert (await hypervisor.inventory(), watched()) == ((), [])
        assert await hypervisor.destroy_all_fast() == ()

        seen = await hypervisor.start(wanted(found, str(own)), paused=True)

        assert (seen.state, seen.incarnation, seen.domid) == (DomainState.RUNNING, 7, process)
        assert await hypervisor.inventory() == (seen,)
        assert (tmp_path / "disk").resolve() == own
        assert len(watched()) == 1
        # Asked again, as after the agent's death, it is what it was.
        assert await hypervisor.start(wanted(found, str(own)), paused=True) == seen

        async with listening(hypervisor) as listener:
            domain.suspend()
            assert (await listener.wait_for(DomainChange.PAUSED)).incarnation == 7
        assert await hypervisor.destroy_all_fast() == (found.uuid,)
        await hypervisor.destroy(found.uuid, 7)
        assert watched() == []


async def test_a_domain_that_changed_since_its_discovery_is_not_adopted(
    tmp_path: Path,
) -> None:
    async with foreign(tmp_path, "changed") as (hypervisor, _):
        found = await described(hypervisor)
        other = msgspec.structs.replace(found, hardware="<domain/>")

        with pytest.raises(OperationNotAllowed, match="has changed"):
            await hypervisor.start(wanted(other, str(tmp_path / OWN_NAME)), paused=True)

        assert await hypervisor.inventory() == ()
        assert not (tmp_path / "disk").is_symlink()
