"""A guest survives the time between the end of a block pull and its dismissal.

See docs/design/storage.md#merges.
"""

from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.meter import LibvirtMeter
from host_agent.shell.libvirt.process import run_qmp
from shared.protocol.storage import DiskConfig
from tests.contract.guests.devices import a_cd
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.contract.storage.chains import a_chain
from tests.contract.storage.srs import FILES, an_sr, needs_qemu
from tests.support.pool import until

pytestmark = [pytest.mark.libvirt, needs_qemu]


def pull_without_dismissal(domain: Any) -> None:
    """Run a pull that libvirt does not know, and therefore never dismisses."""
    (disk,) = (x for x in run_qmp(domain, "query-blockstats") if "backing" in x)
    options = {"job-id": "pull", "auto-dismiss": False}
    assert run_qmp(domain, "block-stream", device=disk["node-name"], **options) == {}
    until(lambda: run_qmp(domain, "query-jobs")[0]["status"] == "concluded", what="the pull ends")


async def test_the_metrics_are_read_without_a_crash(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        source = f"{sr.location}/{(await a_chain(storage, sr)).above}"
        disk = DiskConfig(device="vda", source=source, format="qcow2")
        guest = config(disks=(disk, a_cd(tmp_path)))
        await hypervisor.start(guest, paused=True)
        await hypervisor.query_domain(guest.vm_uuid, 1, pull_without_dismissal)

        meter, names = LibvirtMeter(hypervisor), set[str]()
        for _ in range(10):  # A reading omits the disks while libvirt is busy with the domain.
            names.update((await meter.read()).counts.get(guest.vm_uuid, ()))

        assert await hypervisor.query_domain(guest.vm_uuid, 1, lambda x: run_qmp(x, "query-jobs"))
        assert {"vbd_xvda_read", "vbd_xvda_write", "vbd_hdc_read"} <= names
        assert {"vbd_xvda_iops_read", "vbd_xvda_write_latency"} <= names
