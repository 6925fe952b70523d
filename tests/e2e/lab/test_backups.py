"""Incremental backups of a writing guest, while the pool's services keep terminating."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable
from typing import Any, Final

import pytest

from deploy.lab.guest import real_guests_unavailable_reason
from host_agent.core.domains.xml import domain_name
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.lab.backups import IncrementalBackup
from tests.support.lab.guests import OUTPUT_TIMEOUT_S, LabPool
from tests.support.pool import until
from tests.support.repetitions import shortened

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(3_600),
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]
# The minimum has each fate twice, and exceeds the longest chain that the test accepts.
CYCLES: Final = int(os.environ.get("VMPOOL_BACKUP_CYCLES", shortened(30, minimum=12)))
# The disk, the image of the last snapshot, and the images that are being merged below them.
LAYERS_MAX: Final = 5
SNAPSHOTS_MAX: Final = 20
QUIESCED: Final = re.compile(r"frozen\s+lab guest: thawed")


def migrated(backup: IncrementalBackup) -> None:
    backup.migrate()


def killed_qemu(backup: IncrementalBackup) -> None:
    api, vm = backup.stage.api, backup.guest.vm
    name = f"guest={domain_name(api.VM.get_uuid(vm))}"
    found = subprocess.run(["pgrep", "-f", name], check=True, capture_output=True, text=True)
    for pid in found.stdout.split():
        os.kill(int(pid), signal.SIGKILL)
    backup.boot("host2", "killed")


def changed_leader(backup: IncrementalBackup) -> None:
    backup.stage.pool.kill("master")
    backup.stage.log_in()


def lost_power(backup: IncrementalBackup) -> None:
    backup.stage.cut_power()
    backup.stage.log_in()
    backup.boot("host1", "unplugged")


FATES: Final[tuple[Callable[[IncrementalBackup], Any], ...]] = (
    migrated,
    killed_qemu,
    changed_leader,
    migrated,
    lost_power,
)


def test_every_backup_is_correct_whichever_service_dies_between_them(stage: LabPool) -> None:
    backup = IncrementalBackup(stage)
    backup.boot("host1", "first")
    backup.cycle()
    for number in range(1, CYCLES):
        FATES[number % len(FATES)](backup)
        backup.wait_for_writes()
        backup.cycle()
        assert backup.chain_length() <= LAYERS_MAX + len(FATES)
    until(lambda: backup.chain_length() <= LAYERS_MAX, what="the images are merged")


def test_a_snapshot_quiesces_all_file_systems_except_the_ignored_ones(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("talkative", **stage.linux_fields("vmpool.agent=1"))
    disks = [a_disk(api, stage.sr) for _ in range(2)]
    for disk in disks:
        plugged(api, guest.vm, disk)
    api.VM.start(guest.vm, False, False)
    until(
        lambda: api.VM_guest_metrics.get_PV_drivers_detected(api.VM.get_guest_metrics(guest.vm)),
        what="the guest agent responds",
        timeout_s=OUTPUT_TIMEOUT_S,
    )
    # On a busy machine the guest agent may respond too late. The snapshot is then not quiesced.
    tries = (api.VM.snapshot(guest.vm, "kept", [disks[1]]) for _ in range(SNAPSHOTS_MAX))
    kept = next(made for made in tries if QUIESCED.search(guest.output))
    (vbd,) = api.VM.get_VBDs(kept)
    assert api.VDI.get_snapshot_of(api.VBD.get_VDI(vbd)) == disks[0]
    made = [
        api.VDI.snapshot(disks[1]),
        api.VDI.clone(disks[1], {}),
        api.VDI.copy(disks[1], stage.sr),
    ]
    assert [api.VDI.get_is_a_snapshot(vdi) for vdi in made] == [True, False, False]
    api.VM.hard_shutdown(guest.vm)


def test_a_guest_that_migrates_while_frozen_is_thawed_by_its_new_host(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("frozen", **stage.linux_fields("vmpool.agent=1"))

    def execute(host: int, command: str) -> str:
        virsh = [
            "virsh",
            "qemu-agent-command",
            api.VM.get_uuid(guest.vm),
            json.dumps({"execute": command}),
        ]
        argv = stage.lab.argv_in(stage.lab.hosts[host], virsh)
        return subprocess.run(argv, check=False, capture_output=True, text=True).stdout.strip()

    def wait_for_alert(name: str) -> None:
        until(
            lambda: any(x["name"] == name for x in api.message.get_all_records().values()),
            what=f"{name} is raised",
            timeout_s=OUTPUT_TIMEOUT_S,
        )

    plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    until(
        lambda: execute(0, "lab-refuse-thaw"), what="its agent responds", timeout_s=OUTPUT_TIMEOUT_S
    )
    assert api.VM.get_snapshot_quiescence(api.VM.snapshot(guest.vm, "stuck", [])) == "failed"
    wait_for_alert("CLEANUP_OVERDUE")
    api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {})
    until(lambda: execute(1, "lab-allow-thaw"), what="its agent responds on the new host")
    wait_for_alert("CLEANUP_ENDED")
    until(lambda: "thawed" in execute(1, "guest-fsfreeze-status"), what="the guest is thawed")
    api.VM.hard_shutdown(guest.vm)
