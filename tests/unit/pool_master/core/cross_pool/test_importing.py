"""Creating VMs from the metadata in a backup or an export."""

from typing import Any, Final

import pytest

from pool_master.core.log.events import VmDestroyed, VmHalted
from pool_master.core.log.network_events import NetworkCreated, NetworkDestroyed, VifCreated
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.subject import Actor, ActorKind
from shared.backup.managed_state import recovery_job
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NetworkRef, VifRef, VmRef, derive, derive_ref
from shared.xenapi.vm_keys import network_identity
from tests.support.controllers import alerts
from tests.support.facts import GIB, VM, VM_UUID, a_pool, vm_created
from tests.support.spec import Example, given
from tests.support.storage import record
from tests.unit.pool_master.core.ha.power_schedules import acting
from tests.unit.pool_master.core.ha.restarts import ENABLED, started_there

DMZ: Final = NetworkRef("OpaqueRef:dmz")
MAC: Final = "02:00:00:00:00:01"


def network_created(ref: NetworkRef, name: str, bridge: str) -> NetworkCreated:
    config = NetworkConfig(name_label=name, bridge=bridge)
    return NetworkCreated(network=ref, uuid=derive(ref, "uuid"), config=config)


def a_vm(**changes: Any) -> Example:
    """A VM in the DMZ, whose bridge the pool has named."""
    vif = VifConfig(VM=VM, network=DMZ, device="0", MAC=MAC)
    return given(
        *a_pool(2),
        network_created(DMZ, "dmz", "xapi0"),
        vm_created(**changes),
        VifCreated(vif=VifRef("OpaqueRef:vif"), uuid=derive("vif", "vif"), config=vif),
    )


class Kept:
    """What a backup has of the VM."""

    def __init__(self, example: Example) -> None:
        self._vm = record(example, "VM", VM)
        self._vifs = [record(example, "VIF", vif) for vif in self._vm["VIFs"]]
        self._networks = {DMZ: network_identity(record(example, "network", DMZ))}
        self._pool = example.pool.record.uuid

    def back(self, mode: str = "restore", pool: str = "") -> tuple[Any, ...]:
        """The call that makes a VM of it."""
        devices: tuple[Any, ...] = ([], self._vifs, self._networks)
        return "VM.import_record", self._vm, *devices, pool or self._pool, mode


def made_by(example: Example, number: int) -> dict[str, Any]:
    return record(example, "VM", VmRef(derive_ref(f"c{number}", "VM")))


def macs_of(example: Example, vm: dict[str, Any]) -> list[str]:
    return [record(example, "VIF", vif)["MAC"] for vif in vm["VIFs"]]


def said(example: Example) -> str:
    return " ".join(x.body for x in example.pool.alerts.values() if x.name == "VM_IMPORTED")


def test_no_two_vms_have_one_mac_address_however_often_one_is_restored() -> None:
    example = a_vm()
    kept = Kept(example)
    for mode in ("restore", "import", "restore"):
        example.when_called(*kept.back(mode)).then_apply()
    macs = [vif.config.MAC for vif in example.pool.vifs.values()]
    assert len({*macs}) == len(macs) == 4
    assert "new MAC addresses" in said(example)


def test_an_adopted_nic_keeps_its_hardware_under_its_new_mac_address() -> None:
    nic = f'<interface type="bridge"><mac address="{MAC}" /><model type="e1000" /></interface>'
    example = a_vm(platform={"hardware-xml": f"<domain><devices>{nic}</devices></domain>"})
    example.when_called(*Kept(example).back("import")).then_apply()
    (mac,) = macs_of(example, copy := made_by(example, 1))
    assert mac != MAC
    assert f'<mac address="{mac}" />' in copy["platform"]["hardware-xml"]


def test_a_destroyed_vm_is_restored_with_its_identity_only_once() -> None:
    example = a_vm(ha_restart_priority="restart")
    kept = Kept(example)
    example.record([VmDestroyed(vm=VM)])
    example.when_called(*kept.back()).then_apply()
    again = made_by(example, 1)
    assert (again["uuid"], macs_of(example, again)) == (VM_UUID, [MAC])
    assert again["ha_restart_priority"] == "restart"
    assert said(example) == ""

    example.when_called(*kept.back()).then_apply()
    second = made_by(example, 2)
    assert second["uuid"] != VM_UUID
    assert macs_of(example, second) != [MAC]


def test_in_another_pool_the_old_vm_does_not_count_as_gone() -> None:
    example = a_vm(ha_restart_priority="restart")
    kept = Kept(example)
    example.record([VmDestroyed(vm=VM)])
    example.when_called(*kept.back(pool=derive("another", "pool"))).then_apply()
    made = made_by(example, 1)
    assert macs_of(example, made) != [MAC]
    assert made["ha_restart_priority"] == ""
    assert "protection" in said(example)


def test_a_vm_that_exceeds_the_failover_plan_is_restored_unprotected() -> None:
    example = a_vm(
        ha_restart_priority="restart",
        memory_static_max=9 * GIB,
        memory_dynamic_max=9 * GIB,
        memory_dynamic_min=9 * GIB,
    )
    kept = Kept(example)
    example.record([VmDestroyed(vm=VM)])
    example.when_called("pool.enable_ha", [], {}).then_apply()
    pool = example.pool.record.ref
    example.when_called("pool.set_ha_host_failures_to_tolerate", pool, "1").then_apply()
    example.when_called(*kept.back()).then_apply()
    assert made_by(example, 3)["ha_restart_priority"] == ""
    assert "failover plan has no capacity" in said(example)


def test_a_generated_bridge_name_does_not_match_another_network() -> None:
    example = a_vm()
    kept = Kept(example)
    office = network_created(NetworkRef("OpaqueRef:office"), "office", "xapi0")
    example.record([VmDestroyed(vm=VM), NetworkDestroyed(network=DMZ), office])
    example.when_called(*kept.back()).then_refused("INVALID_VALUE", "network", "dmz")
    example.when_called(*kept.back("import")).then_apply()
    (vif,) = example.pool.vifs.values()
    network = example.pool.networks[vif.config.network].config
    assert (network.name_label, network.bridge) == ("dmz", "xapi1")
    assert "no network named dmz, so it was created" in said(example)


def a_restored_vm(mode: str = "restore") -> tuple[Example, VmRef]:
    """A VM that has replaced its original, with every setting that starts a VM automatically."""
    keys = {"start-at": "13:00", "auto_poweron": "true"}
    created = vm_created(ha_restart_priority="restart", ha_always_run=True, other_config=keys)
    example = given(*a_pool(2), network_created(DMZ, "dmz", "xapi0"), created)
    kept = Kept(example)
    example.record([VmDestroyed(vm=VM), ENABLED])
    example.when_called(*kept.back(mode)).then_apply()
    return example, VmRef(derive_ref("c1", "VM"))


@pytest.mark.parametrize("mode", ["restore", "preserve"])
def test_a_restored_vm_starts_automatically_only_after_a_manual_start(mode: str) -> None:
    example, vm = a_restored_vm(mode)
    assert acting(example) == []
    assert acting(example.after(3_600)) == []
    assert "must first be started manually" in alerts(example, "VM_SCHEDULE_FAILED")[0]

    example.when_called("VM.start", vm, False, False).then_apply()
    started_there(example, vm)
    example.when_called("VM.set_ha_always_run", vm, False).then_apply()
    example.record([VmHalted(vm=vm, reason="by its user")])
    assert acting(example.after(23 * 3_600)) == []
    assert acting(example.after(3_600)) == ["start_on vm"]


def test_high_availability_cannot_make_the_first_start_of_a_restored_vm() -> None:
    example, vm = a_restored_vm()
    reason = "it was restored from a backup, and must first be started manually"
    example.when_called("VM.set_ha_always_run", vm, True).then_refused(
        "OPERATION_NOT_ALLOWED", f"high availability cannot start vm: {reason}"
    )
    assert acting(example) == []


def test_a_restored_vm_that_loses_its_mac_address_is_reported() -> None:
    example = a_vm(other_config={"mac_seed": "its own"})
    kept, other = Kept(example), VmRef("OpaqueRef:other")
    vif = VifConfig(VM=other, network=DMZ, device="0", MAC=MAC)
    successor = VifCreated(vif=VifRef("OpaqueRef:next"), uuid=derive("next", "vif"), config=vif)
    example.record([VmDestroyed(vm=VM), vm_created(other, derive("other", "VM")), successor])
    example.when_called(*kept.back()).then_apply()
    assert f"VIF 0 has a new MAC address, because {MAC} is in use" in said(example)


def networks_of_vifs(example: Example) -> list[str]:
    return [
        example.pool.networks[x.config.network].config.name_label
        for x in example.pool.vifs.values()
    ]


def test_a_nic_of_an_unknown_network_gets_an_internal_one_and_keeps_its_link_state() -> None:
    example = a_vm(other_config={"mac_seed": "seed"})
    for device in ("1", "2"):
        example.when_called("VM.import_VIF", VM, device, {"name_label": "wlan"}, True).then_apply()
    _, first, second = (vif.config for vif in example.pool.vifs.values())
    assert networks_of_vifs(example) == ["dmz", "wlan", "wlan"]
    assert (first.network, first.disconnected) == (second.network, True)
    assert "no network named wlan, so it was created as an internal network" in said(example)


def test_nics_of_an_ambiguous_network_share_one_internal_network() -> None:
    example = a_vm(other_config={"mac_seed": "seed"})
    example.record([network_created(NetworkRef("OpaqueRef:twin"), "dmz", "br1")])
    for device in ("1", "2"):
        example.when_called("VM.import_VIF", VM, device, {"name_label": "dmz"}).then_apply()
    assert networks_of_vifs(example) == ["dmz", "dmz (imported)", "dmz (imported)"]
    assert len({vif.config.network for vif in example.pool.vifs.values()}) == 2


def test_a_disabled_nic_is_disconnected_if_the_importer_may_not_disable_it() -> None:
    example = a_vm()
    method, vm, vbds, (vif,), *rest = Kept(example).back("import")
    example.actor = Actor(ActorKind.USER, "user", role=Role.VM_ADMIN)
    example.when_called(method, vm, vbds, [vif | {"locking_mode": "disabled"}], *rest).then_apply()
    (copy,) = made_by(example, 1)["VIFs"]
    assert record(example, "VIF", copy)["disconnected"]


def test_concurrent_recoveries_cannot_restore_a_vm_twice() -> None:
    example = a_vm()
    call = (*Kept(example).back(pool="lost pool"), recovery_job(example.pool.vms[VM].uuid).id)
    example.when_called("VM.destroy", VM).then_apply()
    example.when_called(*call).then_apply()
    assert isinstance(example.when_called(*call).refusal, OperationNotAllowed)
