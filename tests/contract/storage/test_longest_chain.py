"""libvirt can manage a guest whose disk has the longest chain that the pool creates."""

from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.merge_jobs import read_disk_stats
from host_agent.shell.libvirt.process import run_qmp
from pool_master.core.rules.storage.disks import LAYERS_MAX
from shared.protocol.storage import DiskConfig
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.contract.storage.chains import overlay
from tests.contract.storage.srs import FILES, an_sr, empty_disk, needs_qemu

pytestmark = [pytest.mark.libvirt, needs_qemu]


def query_during_a_copy(domain: Any) -> None:
    """Send the queries with the deepest responses, while a copy's filter lengthens the chain."""
    (disk,) = run_qmp(domain, "query-blockstats")
    run_qmp(domain, "blockdev-add", driver="null-co", size=1 << 20, **{"node-name": "target"})
    job = {"job-id": "copy", "device": disk["node-name"], "target": "target", "sync": "none"}
    assert run_qmp(domain, "blockdev-backup", **job) == {}
    assert run_qmp(domain, "query-block")  # libvirtd sends this query when it restarts.
    assert "vda" in read_disk_stats(domain)


async def test_libvirt_can_parse_qemus_description_of_the_chain(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        top = await empty_disk(storage, sr)
        for _ in range(LAYERS_MAX - 1):
            top = await overlay(storage, sr, top)
        disk = DiskConfig(device="vda", source=f"{sr.location}/{top}", format="qcow2")
        await hypervisor.start(guest := config(disks=(disk,)), paused=True)
        await hypervisor.query_domain(guest.vm_uuid, 1, query_during_a_copy)
