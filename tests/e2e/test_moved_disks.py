"""Disks keep their contents when they move to another SR, with or without a running VM."""

import shutil
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.sdk.devices import an_sr, device_of
from tests.e2e.sdk.transfers import CONTENT, attach, get, new_disk, put
from tests.support.cli import json_output, vmpool
from tests.support.pool import RunningPool, refusal, until
from tests.support.vms import vm_record

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


def test_a_disk_moves_with_its_vm_and_alone(
    pool: RunningPool, xenapi: Any, make_vm: Any, hosts: dict[str, str], tmp_path: Path
) -> None:
    vm, disk, home = make_vm("settler"), new_disk(xenapi), an_sr(xenapi, str(tmp_path), "file")
    (pbd,) = xenapi.SR.get_PBDs(home)
    owner = xenapi.host.get_name_label(xenapi.PBD.get_host(pbd))
    other = next(host for name, host in hosts.items() if name != owner)
    first = xenapi.VDI.get_SR(disk)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    attach(xenapi, vm, disk)
    xenapi.VM.start_on(vm, other, False, False)

    def disk_now() -> str:
        (vbd,) = xenapi.VM.get_VBDs(vm)
        return str(xenapi.VBD.get_VDI(vbd))

    vmpool(pool, "vm", "migrate", "settler", "--to", owner, "--sr", home)
    assert xenapi.VM.get_resident_on(vm) == hosts[owner]
    assert xenapi.VDI.get_SR(disk_now()) == home
    refused = refusal(xenapi.VM.migrate_send, vm, {"host": other}, True, {}, {}, {})
    assert refused == ["VDI_NOT_IN_MAP", disk_now()]

    moved = vmpool(pool, "vdi", "migrate", disk_now(), "--sr", first).stdout.strip()
    assert xenapi.VDI.get_uuid(disk_now()) == moved
    assert xenapi.VM.get_power_state(vm) == "Running"
    xenapi.VM.hard_shutdown(vm)
    assert get(pool, vdi=moved)[1][: len(CONTENT)] == CONTENT
    until(lambda: xenapi.SR.get_VDIs(home) == [], what="the old disk is deleted")
    xenapi.PBD.unplug(pbd)
    xenapi.SR.forget(home)


def test_users_see_how_a_vm_has_grown_on_its_storage(embedded_pool: RunningPool) -> None:
    pool = embedded_pool
    with pool.session() as xenapi:
        vm, disk = xenapi.VM.create(vm_record("grows")), new_disk(xenapi)
        attach(xenapi, vm, disk)

    def row(*since: str) -> Any:
        return next(
            x for x in json_output(pool, "sr", "usage", *since) if x["name_label"] == "grows"
        )

    assert put(pool, b"x" * 100_000, vdi=disk) == (200, b"")
    before, moment = row(), datetime.now(UTC).isoformat()
    assert "grown" not in before, "the pool is not a week old"
    assert put(pool, b"x" * 900_000, vdi=disk) == (200, b"")
    after = row("--since", moment)
    assert int(after["grown"]) == int(after["disks"]) - int(before["disks"]) > 0
    vmpool(pool, "vm", "destroy", "grows", "--disks", "--yes")


def test_the_command_ejects_an_iso_only_after_confirmation(
    pool: RunningPool, xenapi: Any, make_vm: Any, hosts: dict[str, str], local_iso: str
) -> None:
    vm = make_vm("installing")
    drive = xenapi.VBD.create({**device_of(vm, local_iso), "type": "CD", "mode": "RO"})
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    command = ("vm", "migrate", "installing", "--to", "host2")
    assert "setup.iso" in vmpool(pool, *command, "--check").stdout
    assert "--yes" in vmpool(pool, *command, code=1).stderr
    assert xenapi.VBD.get_VDI(drive) == local_iso
    assert json_output(pool, *command, "--yes")["host"] == "host2"
    assert xenapi.VBD.get_empty(drive)
