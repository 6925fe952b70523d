"""Commands that copy and snapshot the disks of a running guest."""

import subprocess
import uuid
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from shared.protocol.storage import (
    CopyLiveDisks,
    DiskConfig,
    DiskSpec,
    SnapshotLiveDisks,
    StorageConfig,
)


def copies(guest: Any, *orders: DiskSpec, devices: tuple[str, ...] = ("vda",)) -> CopyLiveDisks:
    places = dict(zip([made.name for made in orders], devices, strict=False))
    return CopyLiveDisks(vm_uuid=guest.vm_uuid, incarnation=1, specs=orders, device_names=places)


def qemu_io(path: Path, command: str) -> str:
    arguments = ["qemu-io", "-f", "qcow2", "-c", command, str(path)]
    return subprocess.run(arguments, check=True, capture_output=True, text=True).stdout


def snapshots(
    sr: StorageConfig, guest: Any, sources: list[str]
) -> tuple[tuple[DiskSpec, ...], SnapshotLiveDisks]:
    """The overlays for these disks of a guest, and the command that snapshots them then."""
    overlays = tuple(
        DiskSpec(
            storage=sr,
            name=f"{uuid.uuid4()}.qcow2",
            size=1 << 20,
            source=source,
            source_storage=sr,
            base=source,
            is_live=True,
        )
        for source in sources
    )
    places = (DiskConfig(device=x.device, source=x.source, format="qcow2") for x in guest.disks)
    folder = sr.device_config["location"]
    disks = tuple(
        replace(place, source=f"{folder}/{overlay.name}")
        for place, overlay in zip(places, overlays, strict=True)
    )
    orders = tuple(
        replace(overlay, name=f"{uuid.uuid4()}.qcow2", is_live=False) for overlay in overlays
    )
    action = SnapshotLiveDisks(vm_uuid=guest.vm_uuid, incarnation=1, overlays=disks, specs=orders)
    return overlays, action
