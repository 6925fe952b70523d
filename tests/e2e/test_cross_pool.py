"""A running or halted VM migrates with its disk to another pool, and back."""

import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.sdk.devices import device_of
from tests.e2e.sdk.transfers import CONTENT, attach, get, new_disk, put
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, running_pool, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


@pytest.fixture(scope="module")
def other_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("other"), hosts=1) as pool:
        yield pool


def test_a_running_vm_migrates_to_another_pool_and_back(
    pool: RunningPool, other_pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    vm, disk = make_vm("emigrant"), new_disk(xenapi)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    attach(xenapi, vm, disk)
    seed = new_disk(xenapi)
    assert put(pool, b"seed", vdi=seed) == (200, b"")
    xenapi.VBD.create({**device_of(vm, seed), "mode": "RO"})
    network = xenapi.network.get_all()[0]
    vif = xenapi.VIF.create(
        {"VM": vm, "network": network, "device": "0", "MAC": "", "MTU": "1500", "other_config": {}}
    )
    mac = xenapi.VIF.get_MAC(vif)
    with other_pool.session() as there:
        host, network = there.host.get_all()[0], there.network.get_all()[0]
        sr = there.pool.get_default_SR(there.pool.get_all()[0])
        dest = there.host.migrate_receive(host, network, {})
        asked: tuple[Any, ...] = (vm, dest, True, {disk: sr, seed: sr}, {vif: network}, {})
        xenapi.VM.start(vm, False, False)
        xenapi.VM.assert_can_migrate(*asked)
        moved = xenapi.VM.migrate_send(*asked)
        assert moved != vm
        assert vm not in xenapi.VM.get_all()
        until(lambda: disk not in xenapi.VDI.get_all(), what="the old disk is deleted")
        assert there.VM.get_power_state(moved) == "Running"
        assert there.VM.get_resident_on(moved) == host
        assert [there.VIF.get_MAC(each) for each in there.VM.get_VIFs(moved)] == [mac]

        name = xenapi.host.get_name_label(xenapi.host.get_all()[0])
        back = ("vm", "migrate", "emigrant", "--pool", str(pool.data), "--to", name)
        assert f"Running on {name}" in vmpool(other_pool, *back).stdout
        assert moved not in there.VM.get_all()
    (vm,) = xenapi.VM.get_by_name_label("emigrant")
    xenapi.VM.hard_shutdown(vm)
    disks = {xenapi.VBD.get_mode(x): xenapi.VBD.get_VDI(x) for x in xenapi.VM.get_VBDs(vm)}
    assert get(pool, vdi=disks["RW"])[1].startswith(CONTENT)
    assert get(pool, vdi=disks["RO"])[1].startswith(b"seed")


def test_a_halted_vm_goes_to_another_pool_with_its_content(
    pool: RunningPool, other_pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    vm, disk = make_vm("sleeper"), new_disk(xenapi)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    attach(xenapi, vm, disk)
    with other_pool.session() as there:
        name = there.host.get_name_label(there.host.get_all()[0])
        away = ("vm", "migrate", "sleeper", "--pool", str(other_pool.data), "--to", name)
        assert "sleeper is Halted" in vmpool(pool, *away).stdout
        assert vm not in xenapi.VM.get_all()
        until(lambda: disk not in xenapi.VDI.get_all(), what="the old disk is deleted")
        (vm,) = there.VM.get_by_name_label("sleeper")
        (vbd,) = there.VM.get_VBDs(vm)
        moved = there.VBD.get_VDI(vbd)
        assert get(other_pool, vdi=moved)[1][: len(CONTENT)] == CONTENT
        there.VM.start(vm, False, False)
        there.VM.hard_shutdown(vm)
        there.VM.destroy(vm)
