"""A guest runs on its new disks only after their host has stored its TPM state (I56)."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.vtpm_events import VtpmCreated, VtpmMoved
from pool_master.core.migration.disk_migration import (
    STORAGE_MIGRATION_CAPABILITY,
    Relocation,
    accept_migrate_send,
)
from pool_master.core.migration.stranded_vtpms import decide_vtpm_recovered, recoverable_vtpms
from pool_master.core.reconciler.commands import plan_commands, plan_stale_removals
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.state.task import Operation
from shared.protocol.messages import CommitMigration
from shared.protocol.vtpm import INCOMING_VTPM, LOCAL_VTPM, DiscardVtpm, StoreIncomingVtpm
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import HostRef, SrRef, VtpmRef, derive, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    a_pool,
    domain_observation,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, SR_UUID, VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import work

VTPM: Final = VtpmRef(derive_ref("tpm", "VTPM"))
THERE: Final = SrRef(derive_ref("there", "SR"))
# Each case has the SR of the state before and after the migration. The hosts share no SR.
PLACES: Final = pytest.mark.parametrize(
    ("old", "new"), [("", ""), (SR_UUID, ""), (SR_UUID, derive(THERE, "SR"))]
)


def halted_vm(old: str = "", new: str = "") -> Example:
    return given(
        *a_pool(2, capabilities=(LOCAL_VTPM, INCOMING_VTPM, STORAGE_MIGRATION_CAPABILITY)),
        *an_sr(1, shared=bool(old)),
        *an_sr(2, sr=THERE, shared=bool(new), device_config={"location": "/srv/there"}),
        *(vm_created(), vdi_created(), vbd_created()),
        VtpmCreated(vtpm=VTPM, uuid="tpm", vm=VM, sr_uuid=old),
    )


def action(example: Example) -> Any:
    ((_, command),) = plan_commands(example.pool, example.vm().current_operations)
    return command.action


def succeed(example: Example, *, has_guest: bool = True) -> Example:
    (ref,) = example.pool.in_flight(Operation)
    number = next(x for x in range(1, 9) if task(x) == ref)
    return example.when_done(number, domain_observation() if has_guest else None).then_apply()


def send_guest(example: Example) -> Example:
    """Start the VM, and migrate it with its disk until the guest has left the source."""
    request = Relocation(VM, {"host": HOST_2}, {VDI: THERE}, {}, {}, moves_snapshots=False)
    example.and_given(vm_started())
    example.record(accept_migrate_send(example.pool, example.next_context("migration"), request))
    assert action(succeed(example, has_guest=False)).vtpm_target is None
    return succeed(example, has_guest=False)


def uuid_of(storage: Any) -> str:
    return storage.sr_uuid if storage else ""


def discarded(example: Example) -> list[tuple[HostRef, str]]:
    actions = ((host, command.action) for host, command in plan_stale_removals(example.pool))
    return [(host, uuid_of(x.storage)) for host, x in actions if isinstance(x, DiscardVtpm)]


def recover(example: Example) -> Example:
    for stranded in recoverable_vtpms(example.pool):
        example.record(decide_vtpm_recovered(example.pool, stranded))
    return example


def places_of(example: Example) -> tuple[list[SrRef], str]:
    return srs_of_vm(example.pool, VM), example.pool.vtpms[VTPM].sr_uuid


@PLACES
def test_the_state_is_stored_before_the_guest_resumes(old: str, new: str) -> None:
    example = send_guest(halted_vm(old, new))
    store = action(example)
    assert (type(store), uuid_of(store.storage)) == (StoreIncomingVtpm, new)
    commit = action(succeed(example))
    assert (type(commit), uuid_of(commit.vtpm_storage)) == (CommitMigration, new)
    assert discarded(example) == []
    assert places_of(succeed(example)) == ([THERE], new)
    assert discarded(example) == [(HOST, old)]


@PLACES
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_guest_that_is_lost_before_that_keeps_its_old_disks_and_state(
    old: str, new: str, is_dead: bool
) -> None:
    example = send_guest(halted_vm(old, new))
    if is_dead:
        example.when_lost(HOST_2).then_apply().and_given(ev.HostBecameLive(host=HOST_2))
    else:
        succeed(example, has_guest=False)
    assert (example.vm().power_state, places_of(example)) == (PowerState.HALTED, ([SR], old))
    assert discarded(example) == [(HOST_2, new)]


def lost_after_storing(old: str = "") -> Example:
    return succeed(send_guest(halted_vm(old))).when_lost(HOST_2).then_apply()


@pytest.mark.parametrize("old", ["", SR_UUID])
def test_the_old_copy_stays_until_the_destination_returns(old: str) -> None:
    example = recover(lost_after_storing(old))
    assert (places_of(example), discarded(example)) == (([THERE], ""), [])
    assert discarded(recover(example.and_given(ev.HostBecameLive(host=HOST_2)))) == [(HOST, old)]


def test_the_vm_returns_to_the_copy_in_its_sr_if_the_destination_is_removed() -> None:
    example = lost_after_storing(SR_UUID)
    example.when_called("host.destroy", HOST_2).then_apply()
    assert recover(example).pool.vtpms[VTPM].sr_uuid == SR_UUID
    assert discarded(example) == []


@pytest.mark.parametrize("end", ["destroyed", "moved"])
def test_the_old_copy_is_deleted_if_no_vm_can_need_it(end: str) -> None:
    example = lost_after_storing().when_lost(HOST).then_apply()
    if end == "destroyed":
        example.when_called("VTPM.destroy", VTPM).then_apply()
    else:
        recover(example.and_given(VtpmMoved(vtpm=VTPM, sr_uuid="shared")))
    assert discarded(example.and_given(ev.HostBecameLive(host=HOST))) == [(HOST, "")]


def test_a_revert_takes_the_state_back_to_the_sr_of_the_snapshot() -> None:
    example = halted_vm(SR_UUID)
    work(example.when_called("VM.snapshot", VM, "snapshot", []).then_apply())
    (snapshot,) = example.pool.linked_refs("VM.snapshots", VM)
    succeed(succeed(send_guest(example))).and_given(ev.VmHalted(vm=VM, reason="test"))
    example.and_given(ev.StaleDomainRemoved(host=HOST, vm_uuid=example.vm().uuid, incarnation=0))
    example.when_called("VM.revert", snapshot).then_apply()
    assert uuid_of(action(example).vtpm.target_storage) == SR_UUID
    work(example)
    assert (places_of(example), discarded(example)) == (([SR], SR_UUID), [(HOST_2, "")])
