"""A VM fails over to a point-in-time replica on another host. Later writes are retained."""

import shutil
from typing import Any

import pytest

from tests.e2e.sdk.devices import a_disk
from tests.e2e.sdk.transfers import CONTENT, MIB, SIZE, attach, get, new_disk, put
from tests.support.cli import json_output, vmpool
from tests.support.pool import RunningPool, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
LATER = CONTENT[: MIB // 2] + b"later" + CONTENT[MIB // 2 + 5 :]


def test_a_vm_fails_over_to_its_replica_on_another_host(
    pool: RunningPool, xenapi: Any, make_vm: Any, hosts: dict[str, str], homes: dict[str, str]
) -> None:
    (here, old), (there, new) = homes.items()
    vm = make_vm("replicated")
    disks = [new_disk(xenapi, sr=old) for _ in range(2)]
    for number, disk in enumerate(disks):
        attach(xenapi, vm, disk, number)
        assert put(pool, CONTENT, vdi=disk) == (200, b"")
    copied(pool, xenapi, there)
    assert put(pool, LATER, vdi=disks[1]) == (200, b"")
    moment = copied(pool, xenapi, there)["snapshot_time"]
    assert put(pool, CONTENT, vdi=disks[1]) == (200, b"")
    shown = vmpool(pool, "vm", "show", "replicated").stdout
    assert f"replicated on {there}, as of {moment.removesuffix('Z')}" in shown
    assert len(xenapi.VM.get_snapshots(vm)) == 2, "the copy, and what the next is compared with"

    vmpool(pool, "vm", "failover", "replicated")
    assert xenapi.VM.get_resident_on(vm) == hosts[there]
    xenapi.VM.hard_shutdown(vm)
    # The pool starts the first replication automatically. The next one must not start while the
    # disks are read.
    until(
        lambda: xenapi.VM.get_replication(vm).get("snapshot_time"),
        what="the first replica is complete",
    )
    copied(pool, xenapi, here)
    assert [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(vm)] == disks
    assert [xenapi.VDI.get_SR(disk) for disk in disks] == [new, new]
    held = [get(pool, vdi=disk)[1] for disk in disks]
    assert held == [content.ljust(SIZE, b"\0") for content in (CONTENT, LATER)]

    snapshots = {xenapi.VM.get_name_label(ref): ref for ref in xenapi.VM.get_snapshots(vm)}
    assert len(snapshots) == 3, "these two again, and what it had before"
    (lost,) = [ref for name, ref in snapshots.items() if name.startswith("replicated until ")]
    kept = [xenapi.VBD.get_VDI(vbd) for vbd in xenapi.VM.get_VBDs(lost)]
    assert [get(pool, vdi=vdi)[1][: len(CONTENT)] for vdi in kept] == [CONTENT, CONTENT]
    vmpool(pool, "vm", "replicate", "replicated", "--stop", "--destroy-replica", "--yes")
    until(
        lambda: xenapi.VM.get_snapshots(vm) == [lost],
        what="only the snapshot with the unreplicated data remains",
    )
    vmpool(pool, "vm", "destroy", vm, "--disks", "--yes")


def test_a_running_vm_migrates_to_its_replica_on_a_host_that_does_not_reach_its_disks(
    pool: RunningPool, xenapi: Any, make_vm: Any, hosts: dict[str, str], homes: dict[str, str]
) -> None:
    (here, old), (there, new) = homes.items()
    vm, disk = make_vm("commuter"), new_disk(xenapi, sr=old)
    attach(xenapi, vm, disk)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    xenapi.VM.start_on(vm, hosts[here], False, False)
    json_output(pool, "vm", "replicate", "commuter", "--to", there, "--wait")
    vmpool(pool, "vm", "migrate", "commuter", "--to", there)
    assert xenapi.VM.get_resident_on(vm) == hosts[there]
    (vbd,) = xenapi.VM.get_VBDs(vm)
    assert xenapi.VDI.get_SR(xenapi.VBD.get_VDI(vbd)) == new
    until(
        lambda: xenapi.VM.get_replication(vm).get("host") == here,
        what="the replication is reversed",
    )
    orders = ("audit", "--vm", vm, "--type", "VmReplicationConfigured")
    assert len(json_output(pool, *orders)) == 1, "it has not waited for another copy"
    xenapi.VM.hard_shutdown(vm)
    assert get(pool, vdi=xenapi.VBD.get_VDI(vbd))[1][: len(CONTENT)] == CONTENT
    old = json_output(pool, "vm", "replicate", "commuter", "--every", "1h", "--max-loss", "2h")
    new = json_output(pool, "vm", "replicate", "commuter", "--every", "30m")
    kept = ("sr", "is_anywhere", "max_loss")
    assert [new[key] for key in (*kept, "every")] == [*(old[key] for key in kept), "1800"]
    vmpool(pool, "vm", "replicate", "commuter", "--keep", "5", code=2)
    assert "remains" in vmpool(pool, "vm", "replicate", "commuter", "--stop").stdout
    vmpool(pool, "vm", "replicate", "commuter", "--stop", "--destroy-replica", code=1)
    vmpool(pool, "vm", "replicate", "commuter", "--stop", "--destroy-replica", "--yes")
    until(lambda: not xenapi.VM.get_replication(vm), what="the VM's replicas are deleted")
    vmpool(pool, "vm", "destroy", vm, "--disks", "--yes")


def test_enabling_replication_of_a_raw_disk_shows_the_cost_of_each_replica(
    pool: RunningPool, xenapi: Any, make_vm: Any, homes: dict[str, str]
) -> None:
    (_, old), (there, _) = homes.items()
    vm = make_vm("unshared")
    attach(xenapi, vm, a_disk(xenapi, old, name_label="journal", sm_config={"type": "raw"}))
    said = vmpool(pool, "vm", "replicate", "unshared", "--to", there).stderr
    assert "because journal is raw" in " ".join(said.split())
    vmpool(pool, "vm", "replicate", "unshared", "--stop", "--destroy-replica", "--yes")
    until(lambda: not xenapi.VM.get_replication(vm), what="the VM's replicas are deleted")
    vmpool(pool, "vm", "destroy", vm, "--disks", "--yes")


def copied(pool: RunningPool, xenapi: Any, host: str) -> Any:
    """Wait for a copy, and until all that was only for the last one is deleted."""
    order = json_output(pool, "vm", "replicate", "replicated", "--to", host, "--wait")

    def is_tidy() -> bool:
        busy = [x["current_operations"] for x in xenapi.VDI.get_all_records().values()]
        vms = xenapi.VM.get_all_records()
        (vm,) = [ref for ref, x in vms.items() if x["name_label"] == "replicated"]
        names = [x["name_label"] for x in vms.values() if x["snapshot_of"] == vm]
        return (
            not any(busy) and sum(not name.startswith("replicated until ") for name in names) == 2
        )

    until(is_tidy, what="the last replica is deleted")
    return order
