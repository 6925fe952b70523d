"""Every API method keeps the failover plan, unless it is exempt (I52)."""

from typing import Any, Final

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.api.plan_check import EXEMPTIONS
from pool_master.core.ha import overcommit
from pool_master.core.ha.planner import layout_of
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.networks.vifs import INTERNAL_NETWORKS
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import disks_of
from shared.xenapi.refs import NULL_VDI, SrRef, VdiRef, derive_ref
from tests.support.facts import (
    GIB,
    HOST_2,
    HOST_3,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    host_described,
    host_ref,
    host_uuid,
    live_host,
    running,
    vm_created,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    VBD,
    VDI,
    an_sr,
    vbd_created,
    vbd_record,
    vdi_created,
)
from tests.unit.pool_master.core.ha.reservations import refusal, tolerating
from tests.unit.pool_master.core.ha.restarts import BREAKS_PLAN, ENABLED, PROTECTED, memory
from tests.unit.pool_master.core.migration.local_storage import CD
from tests.unit.pool_master.core.networks.interfaces import NETWORK, NEW_VIF, answer, network_on
from tests.unit.pool_master.core.protection.host_replication.steps import (
    THIRD,
    go_on,
    ordered,
)

LOCAL: Final = SrRef(derive_ref("local", "SR"))
SR_NOT_SHARED: Final = "HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED"
NETWORK_NOT_SHARED: Final = "HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED"
LOCAL_DISK: Final = vbd_record(vdi=OTHER_VDI, userdevice="1")


def protected(*facts: ev.Event) -> Example:
    """A protected VM with a shared disk on the first of three hosts, which also has a local SR."""
    created, started = running(**PROTECTED)
    shared = (*an_sr(1, 2, 3), vdi_created(), created, vbd_created(), started)
    local = (*an_sr(1, sr=LOCAL), vdi_created(OTHER_VDI, sr=LOCAL))
    return given(*a_pool(3), *shared, *local, *facts, ENABLED, tolerating(1))


def test_every_exemption_names_a_method_with_a_decision() -> None:
    assert {*EXEMPTIONS} <= {name for name, (_, x) in method_table().items() if x.decide}


@pytest.mark.parametrize(
    "remedy",
    [("VM.set_ha_restart_priority", VM, ""), ("pool.set_ha_allow_overcommit", POOL, True)],
    ids=lambda x: x[0],
)
def test_a_protected_vm_gets_a_local_disk_only_after_a_remedy(remedy: tuple[Any, ...]) -> None:
    example = protected().when_called("VBD.create", LOCAL_DISK).then_refused(SR_NOT_SHARED, LOCAL)
    example.when_called(*remedy).then_apply().when_called("VBD.create", LOCAL_DISK).then_apply()


def test_an_sr_is_not_blamed_if_another_host_has_it() -> None:
    example = protected(*an_sr(1, 2, sr=LOCAL)).when_called("VBD.create", LOCAL_DISK).then_apply()
    only_here = ("VM.add_to_other_config", VM, "allowed-hosts", host_uuid(1))
    example.when_called(*only_here).then_refused(BREAKS_PLAN)
    example.when_called("host.disable", HOST_2).then_refused(BREAKS_PLAN)


def test_a_protected_vm_gets_no_nic_on_a_network_of_only_its_host() -> None:
    example = protected(*network_on(1))
    example.when_called("VIF.create", NEW_VIF).then_refused(NETWORK_NOT_SHARED, NETWORK)


# --- operations whose effect follows a host's report


def with_vlan(*hosts: int) -> tuple[Example, str]:
    """A protected VM, and a network that is a VLAN on these hosts."""
    example = protected(*network_on(*hosts))
    example.when_called("network.create", {"name_label": "vlan"}).then_apply()
    network = list(example.pool.networks)[-1]
    example.when_called("pool.create_VLAN", "eth0", network, 5).then_apply()
    for number in hosts:
        answer(example, host_ref(number))
    return example, network


@pytest.mark.parametrize("method", ["PIF.unplug", "VLAN.destroy"])
def test_two_disconnections_in_flight_cannot_tie_a_vm_together(method: str) -> None:
    example, network = with_vlan(1, 2, 3)
    example.when_called("VIF.create", {**NEW_VIF, "network": network}).then_apply()
    _, second, third = (
        x.untagged_PIF if method == "PIF.unplug" else x.ref for x in example.pool.vlans.values()
    )
    example.when_called(method, third).then_apply()
    assert refusal(example, method, second) in {BREAKS_PLAN, NETWORK_NOT_SHARED}


def test_a_nic_cannot_be_added_to_a_network_that_the_other_host_is_leaving() -> None:
    example, network = with_vlan(1, 2)
    example.when_called("VLAN.destroy", list(example.pool.vlans)[-1]).then_apply()
    refused = example.when_called("VIF.create", {**NEW_VIF, "network": network})
    refused.then_refused(NETWORK_NOT_SHARED, network)


@pytest.mark.parametrize(("hosts", "code"), [((1, 2, 3), ""), ((1,), NETWORK_NOT_SHARED)])
def test_a_new_vlan_counts_with_the_hosts_that_will_have_it(
    hosts: tuple[int, ...], code: str
) -> None:
    capable = (host_described(n, capabilities=(INTERNAL_NETWORKS,)) for n in (1, 2, 3))
    example = protected(*capable, *network_on(*hosts))
    example.when_called("network.create", {"name_label": "internal"}).then_apply()
    network = list(example.pool.networks)[-1]
    example.when_called("VIF.create", {**NEW_VIF, "network": network}).then_apply()
    assert refusal(example, "pool.create_VLAN", "eth0", network, 5) == code


def test_an_unplugged_disk_of_a_protected_vm_cannot_move_to_a_local_sr() -> None:
    example = protected(sev.VbdUnplugged(vbd=VBD))
    example.when_called("VDI.pool_migrate", VDI, LOCAL, {}).then_refused(SR_NOT_SHARED, LOCAL)


def test_a_protected_vm_gets_no_cd_that_only_it_and_a_disabled_host_could_read() -> None:
    library = SrRef(derive_ref("library", "SR"))
    iso = VdiRef(derive_ref("iso", "VDI"))
    drive = (
        vbd_created(OTHER_VBD, vdi=NULL_VDI, empty=True, **CD),
        sev.VbdPlugged(vbd=OTHER_VBD, device="hdc"),
    )
    facts = *an_sr(1, 2, sr=library, type="iso"), vdi_created(iso, sr=library), *drive
    example = protected(*facts, ev.HostDisabled(host=HOST_2))
    example.when_called("VBD.insert", OTHER_VBD, iso).then_refused(BREAKS_PLAN)


def test_a_vm_that_is_due_for_a_restart_cannot_revert_to_a_size_that_does_not_fit() -> None:
    example = given(*a_pool(2), vm_created(**memory(1024)))
    example.when_called("VM.snapshot", VM, "huge").then_apply()
    snapshot = list(example.guests)[-1]
    example.when_called("VM.set_memory_limits", VM, *[GIB] * 4).then_apply()
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    example.when_called("VM.set_ha_always_run", VM, True).then_apply()
    example.and_given(ENABLED, tolerating(1))
    example.when_called("VM.revert", snapshot).then_refused(BREAKS_PLAN)


# --- replicas on local storage


def replicated() -> Example:
    """A protected VM on local storage, with a replica on the second host."""
    example = ordered()
    go_on(example)
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    return example.and_given(ENABLED, tolerating(1))


def test_a_replicated_vm_gets_more_local_disks() -> None:
    replicated().and_given(vdi_created(OTHER_VDI)).when_called(
        "VBD.create", LOCAL_DISK
    ).then_apply()


def test_the_replica_of_a_protected_vm_stays_until_the_protection_ends() -> None:
    example = replicated()
    (replica,) = replicas_of(example.pool, example.vm())
    example.when_called("VM.stop_replication", VM).then_refused(SR_NOT_SHARED, SR)
    example.when_called("VM.destroy", replica.ref).then_refused(SR_NOT_SHARED, SR)
    confirmed = example.answer("VM.get_uninstalled_objects", replica.ref)
    confirmed = {ref: list(disks) for ref, disks in confirmed.items()}
    example.when_called("VM.uninstall", replica.ref, confirmed).then_refused(SR_NOT_SHARED, SR)
    example.when_called("VM.set_ha_restart_priority", VM, "").then_apply()
    example.when_called("VM.stop_replication", VM).then_apply()


@pytest.mark.parametrize("method", ["VDI.destroy", "VBD.destroy"])
def test_a_replica_that_loses_a_disk_is_no_replica(method: str) -> None:
    example = replicated()
    (replica,) = replicas_of(example.pool, example.vm())
    (vbd,) = disks_of(example.pool, replica)
    removal = method, vbd.config.VDI if method == "VDI.destroy" else vbd.ref
    example.when_called(*removal).then_refused(SR_NOT_SHARED, SR)
    example.when_called("VM.set_ha_restart_priority", VM, "").then_apply()
    example.when_called(*removal).then_apply()
    assert not replicas_of(example.pool, example.vm())
    go_on(example.after(3600))
    (new,) = replicas_of(example.pool, example.vm())
    assert len(disks_of(example.pool, new)) == 1


def test_a_guest_cannot_use_the_disk_of_a_replica_on_which_the_plan_depends() -> None:
    example = replicated()
    (replica,) = replicas_of(example.pool, example.vm())
    (vbd,) = disks_of(example.pool, replica)
    example.and_given(
        vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=vbd.config.VDI)
    )
    start = ("VM.start", OTHER_VM, False, False)
    example.when_called(*start).then_refused(SR_NOT_SHARED, SR)
    assert example.when_called("VDI.clone", vbd.config.VDI, {}).refusal is None
    example.when_called("VM.set_ha_restart_priority", VM, "").then_apply()
    example.when_called(*start).then_apply()


def test_a_replication_cannot_move_to_a_host_without_room_for_the_vm() -> None:
    example = replicated().and_given(*live_host(3, memory_total=GIB // 4), *an_sr(3, sr=THIRD))
    example.when_called("VM.replicate", VM, HOST_3).then_refused(BREAKS_PLAN)
    example.when_called("VM.replicate", VM, HOST_2).then_apply()
    example.when_lost(HOST_2).then_apply().when_called("VM.replicate", VM, HOST_3).then_apply()


# --- calls that are never refused


def test_a_host_is_enabled_although_the_protected_vms_do_not_fit_on_it() -> None:
    small = *live_host(2, memory_total=GIB // 4), ev.HostDisabled(host=HOST_2)
    example = given(*a_pool(1), *small, *running(**PROTECTED), ENABLED, tolerating(1))
    example.when_called("host.enable", HOST_2).then_apply()


@pytest.mark.parametrize(
    "call",
    [
        *(("VM.clean_shutdown", VM), ("VM.hard_shutdown", VM), ("VM.shutdown", VM)),
        *(("VM.set_ha_restart_priority", VM, ""), ("VM.set_ha_always_run", VM, False)),
        *(("pool.disable_ha",), ("pool.set_ha_allow_overcommit", POOL, True)),
    ],
    ids=lambda x: x[0],
)
def test_stopping_and_unprotecting_do_not_depend_on_the_planner(
    call: tuple[Any, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The most conservative planner finds no plan except the present one."""
    example = protected()
    known = layout_of(example.pool).protectable_subset()
    monkeypatch.setattr(overcommit, "plan_exists", lambda layout, _: layout == known)
    assert refusal(example, "host.disable", HOST_3) == BREAKS_PLAN
    example.when_called(*call).then_apply()


def test_the_number_of_failures_can_be_lowered_to_one_that_still_has_no_plan() -> None:
    planned = ev.FailoverPlanned(pool=POOL, plan_exists_for=2, is_overcommitted=True)
    example = protected().and_given(tolerating(5), planned)
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, 4).then_apply()
