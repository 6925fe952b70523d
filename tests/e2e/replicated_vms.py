"""Replicates VMs in a running pool, and generates the contents of their disks."""

from typing import Any

from tests.e2e.sdk.transfers import CONTENT, MIB, attach, new_disk
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, until


def written(number: int) -> bytes:
    """Return the contents of a guest's disk after this number of changes."""
    return CONTENT[: MIB // 2] + b"change %d" % number + CONTENT[MIB // 2 + 8 :]


def introduce(here: RunningPool, own: str, there: RunningPool, name: str) -> None:
    """Let the pool `here`, called `own`, replicate to the pool `there`, called `name`."""
    token = here.data / f"{name}.token"
    asked = ("token", "create", own, "--role", "replicator", "--expires", "1d")
    token.write_text(vmpool(there, *asked).stdout)
    account = ("--as", own, "--server", there.server, "--password-file", str(token))
    vmpool(here, "site", "add", name, *account)


def replicate(xenapi: Any, vm: str, homes: dict[str, str]) -> str:
    """Give a VM a disk on one host and a replica on the other, and return the replica's host."""
    (_, here), (there, _) = homes.items()
    attach(xenapi, vm, new_disk(xenapi, sr=here))
    (host,) = xenapi.host.get_by_name_label(there)
    xenapi.VM.replicate(vm, host, "OpaqueRef:NULL", 0, 0)
    until(lambda: xenapi.VM.get_replication(vm).get("snapshot_time"), what="the VM has a replica")
    return str(host)


def destroy_replicated(pool: RunningPool, xenapi: Any, vm: str) -> None:
    xenapi.VM.stop_replication(vm, True)
    until(lambda: not xenapi.VM.get_replication(vm), what="the replication has stopped")
    for snapshot in xenapi.VM.get_snapshots(vm):
        vmpool(pool, "vm", "destroy", xenapi.VM.get_uuid(snapshot), "--disks", "--yes")
    vmpool(pool, "vm", "destroy", xenapi.VM.get_uuid(vm), "--disks", "--yes")
