"""A guest on local disks migrates to its replica's host and back, sending only changes."""

import subprocess
from pathlib import Path
from typing import Final

from tests.e2e.lab.guest_disks import SIZE, fill
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.cli import json_output, vmpool
from tests.support.lab.backups import SIZE as WRITTEN
from tests.support.lab.backups import check_pattern
from tests.support.lab.guests import FAST_TICKS, LabPool
from tests.support.pool import until

pytestmark = NIGHTLY_WITH_REAL_GUESTS
NAME: Final = "rover"


def test_a_running_guest_migrates_to_its_replica_and_back_and_keeps_all_its_writes(
    stage: LabPool,
) -> None:
    api = stage.api
    guest = stage.guest(NAME, PV_args=f"{FAST_TICKS} vmpool.mark={NAME} vmpool.spread=1")
    names = [host.name for host in stage.lab.hosts]
    here, _ = [stage.create_local_sr(name) for name in names]
    disk = a_disk(api, here, virtual_size=str(SIZE))
    vbd = plugged(api, guest.vm, disk)
    fill(image_of(stage, vbd, names[0]))
    filled = content_of(image_of(stage, vbd, names[0]))
    api.VM.start_on(guest.vm, stage.hosts[names[0]], False, False)
    guest.wait_for_output(r"tick 2 ")
    json_output(stage.pool, "vm", "replicate", NAME, "--to", names[1], "--wait")

    for name in (names[1], names[0], names[1]):
        guest.wait_for_output(rf"tick {guest.ticks()[-1] + 5} ")
        vmpool(stage.pool, "vm", "migrate", NAME, "--to", name)
        assert api.VM.get_resident_on(guest.vm) == stage.hosts[name]
        taken = image_of(stage, vbd, name).stat().st_blocks * 512
        assert taken < SIZE / 4, "not the whole disk was sent"
        until(
            lambda: api.VM.get_replication(guest.vm).get("state") == "ok",
            what="the VM has a replica on its previous host",
        )
    ticks = guest.ticks()
    assert ticks == list(range(1, len(ticks) + 1)), "it ran all the time"
    api.VM.hard_shutdown(guest.vm)
    content = content_of(image_of(stage, vbd, names[1]))
    check_pattern(content[:WRITTEN])
    assert content[WRITTEN:] == filled[WRITTEN:]


def image_of(stage: LabPool, vbd: str, host: str) -> Path:
    location = stage.api.VDI.get_location(stage.api.VBD.get_VDI(vbd))
    return stage.disks.parent / f"own-{host}" / str(location)


def content_of(image: Path) -> bytes:
    raw = image.with_suffix(".read")
    subprocess.run(["qemu-img", "convert", "-O", "raw", str(image), str(raw)], check=True)
    content = raw.read_bytes()
    raw.unlink()
    return content
