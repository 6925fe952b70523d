"""Deleting snapshots does not fill an SR: a merge that does not fit waits, with an alert."""

import shutil
from pathlib import Path
from typing import Any

from tests.contract.conftest import small
from tests.e2e.sdk.devices import MIB, a_disk, an_sr, does, plugged
from tests.support.pool import RunningPool, until
from tests.support.vms import vm_record

__all__ = ["small"]


def merge_alerts(xenapi: Any, sr: str) -> list[str]:
    uuid, alerts = xenapi.SR.get_uuid(sr), xenapi.message.get_all_records().values()
    wanted = "DISK_MERGE_FAILED", uuid, "active"
    return [x["body"] for x in alerts if (x["name"], x["obj_uuid"], x["status"]) == wanted]


def test_a_merge_waits_until_it_fits_above_the_reserve(
    embedded_pool: RunningPool, small: Path
) -> None:
    directory, other_data = small / "sr", small / "other data"
    with embedded_pool.session() as xenapi:
        sr, vm = an_sr(xenapi, str(directory), "file"), xenapi.VM.create(vm_record("files"))
        disk, snapshots = a_disk(xenapi, sr, virtual_size=str(1024 * MIB)), []
        plugged(xenapi, vm, disk)
        for write in ("write -P 1 0 12M", "write -P 2 12M 12M"):
            assert does(directory / xenapi.VDI.get_location(disk), write)
            # The pool expects changes only in a disk that a guest has used.
            xenapi.VM.start(vm, False, False)
            xenapi.VM.hard_shutdown(vm)
            snapshots.append(xenapi.VDI.snapshot(disk, {}))
        other_data.write_bytes(bytes(8 * MIB))
        xenapi.VM.start(vm, False, False)
        free_before = shutil.disk_usage(small).free

        xenapi.VDI.destroy(snapshots[0])

        (alert,) = until(lambda: merge_alerts(xenapi, sr), what="the merge raises an alert")
        assert "12.3 MiB" in alert
        assert shutil.disk_usage(small).free >= free_before - MIB
        assert xenapi.VM.get_power_state(vm) == "Running"

        other_data.unlink()
        xenapi.SR.scan(sr)

        until(lambda: len(xenapi.SR.get_VDIs(sr)) == 3, what="the images are merged")
        until(lambda: not merge_alerts(xenapi, sr), what="the alert is resolved")
        xenapi.VM.hard_shutdown(vm)
        assert does(directory / xenapi.VDI.get_location(disk), "read -P 2 12M 12M")
        xenapi.VM.destroy(vm)
        for vdi in (disk, snapshots[1]):
            xenapi.VDI.destroy(vdi)
        until(lambda: not xenapi.SR.get_VDIs(sr), what="all images are deleted")
        for pbd in xenapi.SR.get_PBDs(sr):
            xenapi.PBD.unplug(pbd)
        xenapi.SR.destroy(sr)
