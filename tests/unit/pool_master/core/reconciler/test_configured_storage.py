"""SRs from host configurations are created once, and the first becomes the default."""

import pytest

from pool_master.core.state.storage import Sr, StorageOperationRecord, StorageTask
from shared.protocol import messages as says
from shared.protocol.storage import ConfiguredStorage
from shared.storage.drivers.directory import mount_point_of
from shared.storage.sr_types import type_named
from shared.xenapi.refs import NULL, PbdRef, SrRef
from tests.support.facts import (
    POOL,
    a_pool,
    domain_observation,
    host_ref,
    inventory,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, storage_observation, vbd_created, vdi_created

LOCAL = ConfiguredStorage(type="file", location="/srv/storage")
SHARED = ConfiguredStorage(type="file", location="/srv/storage", shared=True)


def comes_alive(example: Example, number: int, storage: ConfiguredStorage) -> Example:
    return example.when_host_reports(
        inventory(number, storages=(storage,), is_first=True), number=number
    ).then_apply()


def hosts_do_what_they_are_told(example: Example) -> None:
    """Until there is nothing left to do."""
    while running := list(example.pool.in_flight(StorageOperationRecord).values()):
        for operation in running:
            body = says.CommandSucceeded(
                command_id=operation.command_id,
                task=operation.task,
                vm_uuid="",
                incarnation=0,
                storage=storage_observation(),
            )
            number = next(n for n in (1, 2, 3) if host_ref(n) == operation.host)
            example.when_host_reports(body, number=number).then_apply()


def hosts_of(example: Example, sr: Sr) -> set[str]:
    """Those that have it plugged."""
    pbds = [example.pool.pbds[PbdRef(ref)] for ref in example.pool.linked_refs("SR.PBDs", sr.ref)]
    return {pbd.host for pbd in pbds if pbd.currently_attached}


def test_each_host_gets_its_local_storage_and_the_first_is_the_default() -> None:
    example = given(*a_pool(2))
    comes_alive(comes_alive(example, 1, LOCAL), 2, LOCAL)
    hosts_do_what_they_are_told(example)

    srs = list(example.pool.srs.values())
    assert [(sr.name_label, sr.shared) for sr in srs] == [("Local storage", False)] * 2
    assert [hosts_of(example, sr) for sr in srs] == [{host_ref(1)}, {host_ref(2)}]
    assert example.answer("pool.get_default_SR", POOL) == srs[0].ref


def test_hosts_that_share_a_directory_have_one_sr_even_those_that_join_later() -> None:
    example = given(*a_pool(3))
    comes_alive(comes_alive(example, 1, SHARED), 2, SHARED)
    hosts_do_what_they_are_told(example)
    (sr,) = example.pool.srs.values()
    for ref in example.pool.linked_refs("SR.PBDs", sr.ref):
        if example.pool.pbds[PbdRef(ref)].host == host_ref(3):
            example.when_called("PBD.unplug", ref).then_apply()
            hosts_do_what_they_are_told(example)
            example.when_called("PBD.destroy", ref).then_apply()

    comes_alive(example, 3, SHARED)
    hosts_do_what_they_are_told(example)

    assert list(example.pool.srs) == [sr.ref]
    assert hosts_of(example, sr) == {host_ref(1), host_ref(2), host_ref(3)}


def test_a_share_that_configurations_name_is_mounted_again_by_each_new_agent() -> None:
    """Also by those of hosts whose configuration does not name it."""
    place = f"{mount_point_of('nas:/export/vms')}/storage"
    share = ConfiguredStorage(type="nfs", location=place, shared=True, share="nas:/export/vms")
    example = given(*a_pool(3))
    comes_alive(comes_alive(example, 1, share), 2, share)
    hosts_do_what_they_are_told(example)
    (sr,) = example.pool.srs.values()
    for pbd in example.pool.pbds.values():
        assert type_named("nfs").parse(pbd.device_config).share == "nas:/export/vms"
        assert type_named("nfs").parse(pbd.device_config).location == place

    for number, storages in ((1, (share,)), (3, ())):
        again = inventory(number, storages=storages, is_first=True)
        example.when_host_reports(again, number=number).then_apply()
        (told,) = example.pool.in_flight(StorageOperationRecord).values()
        assert (told.kind, told.host, told.sr) == (StorageTask.ATTACH, host_ref(number), sr.ref)
        hosts_do_what_they_are_told(example)


def test_a_host_that_joins_gets_every_shared_sr_and_no_other() -> None:
    share = {"server": "nas", "serverpath": "/export/vms"}
    shared = an_sr(1, shared=True, device_config=share)
    example = given(*a_pool(2), *shared, *an_sr(1, sr=SrRef("local"), type="file"))
    example.when_host_reports(inventory(2, is_first=True), number=2).then_apply()
    hosts_do_what_they_are_told(example)
    assert hosts_of(example, example.pool.srs[SR]) == {host_ref(1), host_ref(2)}
    assert hosts_of(example, example.pool.srs[SrRef("local")]) == {host_ref(1)}
    places = {
        type_named("nfs").parse(pbd.device_config).location for pbd in example.pool.pbds.values()
    }
    assert len(places - {"/srv/disks"}) == 1

    # It mounts the share after its next boot.
    example.when_host_reports(inventory(2, is_first=True), number=2).then_apply()
    (told,) = example.pool.in_flight(StorageOperationRecord).values()
    assert (told.kind, told.host, told.sr) == (StorageTask.ATTACH, host_ref(2), SR)


def test_a_host_that_has_booted_before_its_nfs_server_takes_no_vm_with_disks_there() -> None:
    share = {"server": "nas", "serverpath": "/export/vms"}
    running = (vm_created(), vbd_created(), vm_started())
    for guests, hosts in (((), {host_ref(2)}), (running, {host_ref(1), host_ref(2)})):
        domains = (domain_observation(),) if guests else ()
        example = given(*a_pool(2), *an_sr(1, 2, device_config=share), vdi_created(), *guests)
        example.when_host_reports(inventory(1, *domains, is_first=True)).then_apply()
        (told,) = example.pool.in_flight(StorageOperationRecord).values()
        refused = says.CommandFailed(
            command_id=told.command_id,
            task=told.task,
            vm_uuid="",
            incarnation=0,
            code="SR_BACKEND_FAILURE",
            parameters=("", "", "no route to host"),
        )
        example.when_host_reports(refused).then_apply()
        assert hosts_of(example, example.pool.srs[SR]) == hosts

        example.when_host_reports(inventory(1, *domains, is_first=True)).then_apply()
        hosts_do_what_they_are_told(example)
        assert hosts_of(example, example.pool.srs[SR]) == {host_ref(1), host_ref(2)}


def test_a_default_that_somebody_has_chosen_stays() -> None:
    example = given(*a_pool(2), *an_sr(2))
    example.when_called("pool.set_default_SR", POOL, SR).then_apply()
    comes_alive(example.skip_commands(10), 1, LOCAL)
    hosts_do_what_they_are_told(example)
    assert len(example.pool.srs) == 2
    assert example.answer("pool.get_default_SR", POOL) == SR


def test_what_an_operator_unplugs_stays_so_until_the_agent_starts_again() -> None:
    example = given(*a_pool(1))
    comes_alive(example, 1, LOCAL)
    hosts_do_what_they_are_told(example)
    (pbd,) = example.pool.pbds
    example.when_called("PBD.unplug", pbd).then_apply()
    hosts_do_what_they_are_told(example)

    example.when_host_reports(inventory(1, storages=(LOCAL,))).then_apply()
    assert not example.pool.in_flight(StorageOperationRecord)

    comes_alive(example, 1, LOCAL)
    hosts_do_what_they_are_told(example)
    assert example.pool.pbds[pbd].currently_attached


@pytest.mark.parametrize(
    "storage",
    [
        ConfiguredStorage(type="nfs", location="/etc", shared=True, share="nas:/x"),
        ConfiguredStorage(type="nfs", location="/srv/../etc", shared=True),
        ConfiguredStorage(type="file", location="/srv/x\nauto eth0"),
        ConfiguredStorage(type="iso", location="-o:/x"),
    ],
)
def test_invalid_storage_in_a_host_report_is_ignored(storage: ConfiguredStorage) -> None:
    example = given(*a_pool(2))
    comes_alive(example, 1, storage)
    assert not example.pool.in_flight(StorageOperationRecord)


def test_a_host_that_returns_does_not_create_a_disconnected_sr_again() -> None:
    example = comes_alive(comes_alive(given(*a_pool(2)), 1, SHARED), 2, SHARED)
    hosts_do_what_they_are_told(example)
    example.when_lost(host_ref(2)).then_apply()
    example.when_called("SR.uninstall", *example.pool.srs, []).then_apply()
    hosts_do_what_they_are_told(example)
    comes_alive(example, 2, SHARED)
    assert not example.pool.srs
    assert example.answer("pool.get_default_SR", POOL) == NULL
    assert not example.pool.in_flight(StorageOperationRecord)
