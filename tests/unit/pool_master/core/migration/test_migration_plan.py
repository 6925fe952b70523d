"""The pool chooses the SRs of a migration, and shows its plan beforehand."""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.migration.migration_plan import plan_migration
from pool_master.core.migration.pool_migration import get_migration_plan
from pool_master.core.rules.storage.disks import moves_of
from pool_master.core.state.move import Move
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.xenapi.enums import VbdMode
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL, SrRef, derive_ref
from tests.support.facts import HOST, HOST_2, VM, host_described, vm_started
from tests.support.spec import Example
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    VBD,
    VDI,
    an_sr,
    pbd_ref,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.migration.local_storage import CD, LIBRARY, THERE, apart
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, go_on, work

GIB: Final = 1 << 30
MOVE: Final = {"move_disks": "true"}
SHARED, SECOND = (SrRef(derive_ref(name, "SR")) for name in ("shared", "second"))
HALTED: Final = ev.VmHalted(vm=VM, reason="test")
WITH_SHARED: Final = an_sr(1, 2, sr=SHARED)
WITH_ISO: Final = (
    *an_sr(1, sr=LIBRARY, type="iso"),
    vdi_created(OTHER_VDI, sr=LIBRARY),
    vbd_created(OTHER_VBD, vdi=OTHER_VDI, **CD),
)


def free(sr: SrRef, gib: int) -> ev.Event:
    return sev.SrMeasured(sr=sr, physical_size=100 * GIB, physical_utilisation=(95 - gib) * GIB)


def filled(vdi: Any, gib: int) -> ev.Event:
    return sev.VdiMeasured(vdi=vdi, virtual_size=50 * GIB, physical_utilisation=gib * GIB)


def second_disk(sr: SrRef) -> tuple[ev.Event, ...]:
    disk = vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1")
    return vdi_created(OTHER_VDI, sr=sr), disk, vm_started(incarnation=2)


def shown(example: Example, **options: str) -> list[dict[str, str]]:
    return get_migration_plan(example.pool, example.vm(), example.pool.hosts[HOST_2], options)


def destinations(example: Example) -> dict[Any, SrRef]:
    return plan_migration(example.pool, example.vm(), HOST_2).vdi_map


def test_a_migration_copies_what_its_plan_has_shown() -> None:
    example = apart(filled(VDI, 3))
    (entry,) = shown(example)
    assert (entry["VDI"], entry["SR"], entry["size"]) == (VDI, THERE, str(3 * GIB))
    example.when_called("VM.pool_migrate", VM, HOST_2, MOVE).then_apply()
    (operation,) = example.pool.operations_of(example.vm())
    assert example.pool.vdis[moves_of(operation)[VDI]].config.SR == THERE


def test_a_thick_volume_is_shown_with_its_full_size() -> None:
    example = apart(*an_sr(1, sr=SECOND, type="lvm", device_config={"vg": "local"}))
    example.and_given(*second_disk(SECOND), filled(OTHER_VDI, 50))
    assert {x["VDI"]: x["size"] for x in shown(example)}[OTHER_VDI] == str(50 * GIB)


def test_whole_disks_move_only_on_request() -> None:
    apart().when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused("VM_REQUIRES_SR", VM, SR)
    apart().when_called("VM.pool_migrate", VM, HOST_2, {"move_disks": "yes"}).then_refused(
        "INVALID_VALUE", "options:move_disks", "yes"
    )


def test_a_disk_that_the_host_can_access_moves_only_to_a_named_sr() -> None:
    example = apart(*WITH_SHARED, *second_disk(SHARED))
    assert destinations(example) == {VDI: THERE}
    for name in (THERE, example.pool.srs[THERE].uuid):
        assert {x["VDI"]: x["SR"] for x in shown(example, sr=name)} == {
            VDI: THERE,
            OTHER_VDI: THERE,
        }


@pytest.mark.parametrize(
    ("there_gib", "second_gib", "expected"),
    [
        (20, 19, (THERE, THERE)),  # The disks stay together.
        (11, 9, (THERE, SECOND)),
        (1, 1, (SHARED, SHARED)),
    ],
)
def test_disks_go_to_local_srs_that_have_space(
    there_gib: int, second_gib: int, expected: tuple[SrRef, SrRef]
) -> None:
    example = apart(*WITH_SHARED, *an_sr(2, sr=SECOND), *second_disk(SR)).and_given(
        *(filled(VDI, 10), filled(OTHER_VDI, 5)),
        *(free(THERE, there_gib), free(SECOND, second_gib), free(SHARED, 90)),
    )
    assert tuple(destinations(example).values()) == expected


@pytest.mark.parametrize(
    ("facts", "code"),
    [
        ((filled(VDI, 10), free(THERE, 9)), "SR_FULL"),
        (
            (sev.PbdDetached(pbd=pbd_ref(2, THERE)), *an_sr(2, sr=LIBRARY, type="iso")),
            "OPERATION_NOT_ALLOWED",
        ),
        ((ev.HostDisabled(host=HOST_2),), "HOST_DISABLED"),
    ],
)
def test_the_plan_raises_the_error_of_the_migration(facts: tuple[ev.Event, ...], code: str) -> None:
    example = apart(*facts)
    with pytest.raises(XenApiError) as raised:
        shown(example)
    refusal = example.when_called("VM.pool_migrate", VM, HOST_2, MOVE).refusal
    assert refusal is not None
    assert (raised.value.code, raised.value.description) == (code, refusal.description)


def test_an_iso_that_the_host_lacks_is_announced_and_ejected_from_a_halted_vm() -> None:
    example = apart(HALTED, *WITH_SHARED, *WITH_ISO)
    assert [(x["action"], x["VDI"]) for x in shown(example, sr=SHARED)] == [
        ("copy", VDI),
        ("eject", OTHER_VDI),
    ]
    example.when_called("VM.pool_migrate", VM, HOST, MOVE).then()
    example.and_given(sev.VbdDestroyed(vbd=VBD))  # Without a copy, the CD is ejected immediately.
    example.when_called("VM.pool_migrate", VM, HOST_2, MOVE).then(sev.VbdEjected(vbd=OTHER_VBD))


def test_a_snapshot_is_in_the_plan_and_follows_even_if_its_vm_needs_no_copy() -> None:
    example = apart(HALTED, *WITH_SHARED)
    work(example.when_called("VM.snapshot", VM, "monday", []).then_apply())
    assert [x.get("snapshot") for x in shown(example)] == ["monday", None]

    work(example.when_called("VDI.pool_migrate", VDI, SHARED, {}).then_apply())
    example.and_given(vm_started(incarnation=2))
    assert [(x["snapshot"], x["SR"]) for x in shown(example)] == [("monday", SHARED)]
    example.when_called("VM.pool_migrate", VM, HOST_2, MOVE).then_apply()
    assert example.pool.in_flight(Move)


def test_a_replicated_vm_with_a_raw_seed_disk_sends_only_its_changes() -> None:
    capabilities = (LIVE_SNAPSHOT_CAPABILITY, STORAGE_MIGRATION_CAPABILITY)
    example = apart(
        *(host_described(number, capabilities=capabilities) for number in (1, 2)),
        *an_sr(2, sr=SECOND),
        replace(vdi_created(OTHER_VDI), format="raw"),
        vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1", mode=VbdMode.RO),
        *(vm_started(incarnation=2), free(SECOND, 90), free(THERE, 50)),
    )
    go_on(example.when_called("VM.replicate", VM, NULL, THERE, EVERY, 0).then_apply())
    assert {x["SR"] for x in shown(example)} == {THERE}
    # Without the option, a migration is refused unless it is incremental.
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()


def test_the_plan_names_the_host_of_an_sr_with_an_ambiguous_name() -> None:
    (entry,) = shown(apart())
    assert entry["SR_name_label"] == "disks on host-2"
