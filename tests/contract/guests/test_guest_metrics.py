"""A host's metrics for a real guest agree with the guest's own counters."""

import re
from pathlib import Path
from typing import Final

import pytest

from host_agent.core.metrics.rates import Reading, metrics_between
from host_agent.shell.libvirt.meter import LibvirtMeter
from host_agent.shell.networks.bridges import can_create_bridges
from shared.protocol.messages import AttachDisk
from shared.protocol.requests.metrics import HOST
from tests.contract.guests.booting import MIB, Guest, booted_linux
from tests.contract.guests.devices import a_disk, nic
from tests.contract.storage.srs import needs_qemu

MOVED: Final = re.compile(r"moved: read=(\d+) written=(\d+) sent=(\d+)\s")
AVAILABLE: Final = re.compile(r"available memory: (\d+) KiB")
COUNTS: Final = ("vbd_xvda_read", "vbd_xvda_write", "vif_0_tx")


async def moved(guest: Guest) -> dict[str, int]:
    """Return the bytes that the guest next says to have read, written and sent."""
    end = await guest.says(MOVED.pattern, after=guest.said)
    return dict(zip(COUNTS, map(int, MOVED.findall(guest.text[:end])[-1]), strict=True))


@needs_qemu
@pytest.mark.skipif(not can_create_bridges(), reason="making bridges needs root and ip")
@pytest.mark.libvirt
@pytest.mark.nightly
async def test_metrics_agree_with_a_busy_guests_own_counters(tmp_path: Path, bridge: str) -> None:
    async with booted_linux(arguments="vmpool.load=1", nics=(nic(bridge),)) as guest:
        meter, uuid = LibvirtMeter(guest.hypervisor), guest.config.vm_uuid
        await guest.hypervisor.change(uuid, 1, AttachDisk(disk=a_disk(tmp_path, "vda")))
        least = await moved(guest)
        first = await meter.read()
        await moved(guest)  # It was under way.
        most = await moved(guest)
        for name in COUNTS:
            assert MIB <= least[name] <= first.counts[uuid][name] <= most[name], name
        for direction in ("read", "write"):
            counts = first.counts[uuid]
            assert 0 < counts[f"vbd_xvda_iops_{direction}"] <= counts[f"vbd_xvda_{direction}"] / 512
            assert counts[f"vbd_xvda_{direction}_latency"] > 0
        assert first.levels[uuid]["memory"] == guest.config.memory_target
        assert first.levels[HOST]["memory_free_kib"] < first.levels[HOST]["memory_total_kib"]

        last: Reading = first

        async def is_busy() -> bool | None:
            nonlocal last
            now = await meter.read()
            cpu, last = metrics_between(last, now)[uuid].get("cpu0", 0.0), now
            return cpu > 0.5 or None

        await guest.until(is_busy, "its CPU is seen to be busy")

        async def agrees_on_memory() -> bool | None:
            free = (await meter.read()).levels[uuid].get("memory_internal_free", 0)
            said = int(AVAILABLE.findall(guest.text)[-1])
            return abs(free - said) < said / 10 or None

        await guest.until(agrees_on_memory, "host and guest agree on the free memory")
