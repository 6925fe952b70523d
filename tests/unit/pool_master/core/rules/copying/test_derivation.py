"""Every way to copy or recreate a VM carries over the settings that the table lists."""

from collections.abc import Callable
from typing import Any, Final

import pytest
from hypothesis import given as given_any
from hypothesis import settings
from hypothesis import strategies as st

from pool_master.core.log.events import FieldSet, VmDestroyed, VmPendingSizeSet
from pool_master.core.log.network_events import NetworkCreated, VifCreated
from pool_master.core.log.schedule_events import VmssCreated
from pool_master.core.log.vm_group_events import VmGroupCreated
from pool_master.core.rules.copying.derivation import (
    MAC,
    TABLE,
    Derivation,
    PartPolicy,
    part_policy,
)
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.schedule import VmssConfig
from pool_master.core.state.size import VmSize
from pool_master.core.state.vm import NO_GENERATION_ID
from pool_master.core.state.vm_group import VmGroupConfig
from shared.xenapi.enums import VmssFrequency, VmssType
from shared.xenapi.refs import (
    NULL,
    NetworkRef,
    VifRef,
    VmGroupRef,
    VmRef,
    VmssRef,
    derive,
    derive_ref,
)
from tests.support.facts import HOST, VM, VM_UUID, a_pool, host_uuid, vm_created
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, record

GROUP: Final = VmGroupRef("OpaqueRef:group")
VMSS: Final = VmssRef("OpaqueRef:vmss")
DAILY: Final = VmssConfig(type=VmssType.SNAPSHOT, frequency=VmssFrequency.DAILY)
NETWORK: Final = NetworkRef("OpaqueRef:network")
# What a VM can have, and what of it is set, key by key.
VALUES: Final[dict[str, Any]] = {
    "platform:cloud-init": "i=old;h=vm",
    "platform:timeoffset": "3600",
    "platform:machine-type": "pc-i440fx-7.2",
    "platform:device-addresses": "chipset=i440fx vif.0=00:09",
    "generation_id": "1:2",
    "affinity": HOST,
    "suspend_SR": SR,
    "other_config:preferred-hosts": host_uuid(1),
    "other_config:allowed-hosts": host_uuid(1),
    "ha_restart_priority": "restart",
    "other_config:auto_poweron": "true",
    "order": 3,
    "start_delay": 4,
    "shutdown_delay": 5,
    "other_config:needs": derive("db", "VM"),
    "other_config:ready-address": "192.0.2.7",
    "other_config:static-address": "192.0.2.7",
    "other_config:start-at": "07:00",
    "other_config:stop-at": "19:00",
    "blocked_operations": {"clean_reboot": "not now"},
    "other_config:default_template": "true",
    "tags": ("web",),
    # Settings, which have no row.
    "VCPUs_max": 7,
    "other_config:mine": "kept",
}
EMPTY: Final[tuple[Any, ...]] = (None, "", NULL, False, 0, (), [], {}, NO_GENERATION_ID)


def a_vm(parts: frozenset[str]) -> Example:
    """A pool with a VM that has these parts, a network interface, and a group."""
    changes: dict[str, Any] = {"other_config": {"mac_seed": "seed"}, "platform": {}}
    for part in parts:
        field, _, key = part.partition(":")
        changes[field] = {**changes[field], key: VALUES[part]} if key else VALUES[part]
    return (
        given(
            *a_pool(1),
            *an_sr(1),
            NetworkCreated(
                network=NETWORK,
                uuid=derive("n", "n"),
                config=NetworkConfig(name_label="lan", bridge="lan"),
            ),
            VmGroupCreated(
                group=GROUP, uuid=derive("g", "g"), config=VmGroupConfig(name_label="web")
            ),
            VmssCreated(vmss=VMSS, uuid=derive("s", "s"), config=DAILY),
            vm_created(**changes),
            VifCreated(
                vif=VifRef("OpaqueRef:vif"),
                uuid=derive("vif", "vif"),
                config=VifConfig(VM=VM, network=NETWORK, device="0", MAC="02:00:00:00:00:01"),
            ),
        )
        .when_called("VM.set_groups", VM, [GROUP])
        .then_apply()
        .and_given(FieldSet(object_class="VM", ref=VM, field="snapshot_schedule", value=VMSS))
        .and_given(VmPendingSizeSet(vm=VM, size=VmSize(vcpus=2)))
    )


def parts_of(example: Example, vm: VmRef) -> dict[str, Any]:
    """What the VM has of all that the table names, and of some settings."""
    found = record(example, "VM", vm)
    (vif,) = found["VIFs"]
    found[MAC] = record(example, "VIF", vif)["MAC"]
    held = {}
    for part in (*TABLE, *VALUES):
        field, _, key = part.partition(":")
        held[part] = found.get(field, {}).get(key) if key else found.get(field)
    return held


# --- the ways: each returns the pool in which the new VM is, and its reference


def cloned(example: Example) -> tuple[Example, VmRef]:
    example.when_called("VM.clone", VM, "twin").then_apply()
    return example, VmRef(derive_ref(f"c{example._commands}", "VM"))


def snapshotted(example: Example) -> tuple[Example, VmRef]:
    example.when_called("VM.snapshot", VM, "then", []).then_apply()
    return example, VmRef(derive_ref(f"c{example._commands}", "VM"))


def reverted(example: Example) -> tuple[Example, VmRef]:
    _, snapshot = snapshotted(example)
    example.when_called("VM.set_ha_restart_priority", VM, "best-effort").then_apply()
    example.when_called("VM.revert", snapshot).then_apply()
    return example, VM


def imported(example: Example, mode: str) -> tuple[Example, VmRef]:
    vm = record(example, "VM", VM)
    vif = record(example, "VIF", vm["VIFs"][0])
    if mode == "restore":
        example.record([VmDestroyed(vm=VM)])
    pool = example.pool.record.uuid
    example.when_called("VM.import_record", vm, [], [vif], {}, pool, mode).then_apply()
    return example, VmRef(derive_ref(f"c{example._commands}", "VM"))


def held(example: Example) -> tuple[Example, VmRef]:
    vm = record(example, "VM", VM)
    vif = record(example, "VIF", vm["VIFs"][0])
    there = given(
        *a_pool(1),
        NetworkCreated(network=NETWORK, uuid=derive("n", "n"), config=NetworkConfig(bridge="lan")),
    )
    there.when_called("VM.prepare_replica", VM_UUID, vm, "rome", False).then_apply()
    made = VmRef(derive_ref("c1", "VM"))
    there.when_called("VIF.create", {**vif, "VM": made}).then_apply()
    return there, made


WAYS: Final[dict[Derivation, Callable[[Example], tuple[Example, VmRef]]]] = {
    Derivation.CLONE: cloned,
    Derivation.SNAPSHOT: snapshotted,
    Derivation.REVERT: reverted,
    Derivation.IMPORT_AS_COPY: lambda example: imported(example, "import"),
    Derivation.IMPORT_AS_ORIGINAL: lambda example: imported(example, "restore"),
    Derivation.BACKUP_CHECK: lambda example: imported(example, "check"),
    Derivation.SITE_REPLICA: held,
}
# A copy for another pool is blocked.
OTHERWISE: Final = {Derivation.SITE_REPLICA: ("blocked_operations",)}


@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.name)
@given_any(parts=st.frozensets(st.sampled_from([*VALUES])))
@settings(max_examples=30)
def test_each_part_of_a_vm_follows_the_derivation_table(
    way: Derivation, parts: frozenset[str]
) -> None:
    example = a_vm(parts)
    old = parts_of(example, VM)
    made, vm = WAYS[way](example)
    new = parts_of(made, vm)
    wrong = {
        part: (fate, old[part], new[part])
        for part in old
        if part not in OTHERWISE.get(way, ())
        and not is_as_said(fate := part_policy(part, way), part, old[part], new[part])
    }
    assert wrong == {}


def is_as_said(fate: PartPolicy, part: str, old: Any, new: Any) -> bool:
    match fate:
        case PartPolicy.KEPT | PartPolicy.HERE:
            return bool(new == old)
        case PartPolicy.NEW:
            return new != old or old in EMPTY
        case PartPolicy.NONE:
            return new in EMPTY
        case PartPolicy.OWN:
            now = {"ha_restart_priority": "best-effort", "snapshots": new}
            return bool(new == now.get(part, old))


def test_every_derivation_is_covered() -> None:
    """Migration to another pool is in test_cross_pool.py, as it takes two logs."""
    assert {*WAYS} == {*Derivation} - {Derivation.MIGRATION}


def test_a_revert_keeps_the_settings_that_organize_and_protect_the_vm() -> None:
    keys = {
        "folder": "/shop",
        "auto_poweron": "true",
        "balance": "off",
        "backup-expect": "login:",
        "filesystem-full-percent": "80",
        "rto-s": "60",
    }
    example, snapshot = snapshotted(a_vm(frozenset({"tags"})))
    changes = {"tags": ["prod"], "order": 2, "start_delay": 30, "shutdown_delay": 40}
    for field, value in (changes | {"other_config": {"mac_seed": "seed", **keys}}).items():
        example.when_called(f"VM.set_{field}", VM, value).then_apply()
    current = example.vm().config
    example.when_called("VM.revert", snapshot).then_apply()
    assert example.vm().config == current


def test_a_revert_keeps_the_power_schedule_and_restores_other_keys() -> None:
    example = a_vm(frozenset({"other_config:start-at", "other_config:mine"}))
    _, snapshot = snapshotted(example)
    example.when_called("VM.set_other_config", VM, {"stop-at": "20:00"}).then_apply()
    example.when_called("VM.revert", snapshot).then_apply()
    assert example.vm().config.other_config == {
        "mac_seed": "seed",
        "mine": "kept",
        "stop-at": "20:00",
    }
