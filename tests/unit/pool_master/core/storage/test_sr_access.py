"""Tests of the leader's decisions about keys, volumes and the metadata lock on a shared LUN."""

from typing import Any, Final

import pytest

from pool_master.core.ha.fence_devices import needs_power_cut, needs_power_status
from pool_master.core.log import events as ev
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.ha_events import HostBecameUnreachable, HostBootAccepted
from pool_master.core.reconciler.host_death import decide_host_dead
from pool_master.core.rules.host_conditions import Usage, prefer_healthy
from pool_master.core.rules.storage.sr_access import (
    access_of,
    is_mapped_by_dead_host,
    is_needed,
    lacks_reservations,
)
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.sr_access import KeyState
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.deletion import collect_unused_images
from pool_master.core.storage.reservation_keys import connected_hosts, new_key
from pool_master.core.storage.sr_access import decide_fenced_without_key, decide_sr_request
from shared.hardware.host_conditions import Failure
from shared.protocol.codec import decode, encode
from shared.protocol.machine import MachineIdentity
from shared.protocol.sr_access import HEARTBEAT_VOLUME, SrRequest, SrResponse, Verdict
from shared.storage.disk_names import boot_image
from shared.storage.luns import CLEAR_KEYS, Reservation
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import VbdRef, VdiRef, derive, derive_ref
from tests.support.controllers import active_alerts
from tests.support.facts import (
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    host_ref,
    operation_accepted,
    vm_created,
    vm_started,
)
from tests.support.luns import ISCSI, a_san_pool, sr_create
from tests.support.merges import an_image, coalesce
from tests.support.spec import given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    SR_UUID,
    VDI,
    an_sr,
    pbd_ref,
    storage_observation,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.recovery.storage_losses import inaccessible, loses, path

DISK: Final = vdi_created().location
OTHER_DISK: Final = vdi_created(OTHER_VDI).location
GRANTED: Final = Verdict()
FOREIGN_KEY: Final = 0xABC


def booted(number: int, boot_id: str) -> ev.Event:
    return HostBootAccepted(host=host_ref(number), machine=MachineIdentity(boot_id=boot_id))


def lost(number: int, *survivors: Any) -> ev.Event:
    return ev.HostDeclaredDead(host=host_ref(number), evidence="no lease", survivors=survivors)


def alive(number: int) -> ev.Event:
    return ev.HostBecameLive(host=host_ref(number))


class San:
    """A pool of three hosts with one LUN, in which a test sends each host's requests.

    Attributes:
        keys: the key that each host has registered on the LUN.
        active: the volumes that each host reports as mapped. Granted claims are added.
        events: the events of the last request.
    """

    def __init__(self, *, has_keys: bool = True, joins: bool = True, **disk: Any) -> None:
        self.example = given(
            *a_pool(3),
            *(booted(number, "first") for number in (1, 2, 3)),
            *an_sr(1, 2, 3, type="lvmoiscsi"),
            *(vdi_created(**disk), vm_created(), vbd_created()),
            *(vdi_created(OTHER_VDI), vm_created(OTHER_VM, OTHER_VM_UUID)),
            vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=OTHER_VDI),
        )
        self.pool, self.has_keys = self.example.pool, has_keys
        self.keys: dict[int, int] = {}
        self.active: dict[int, dict[str, bool]] = {1: {}, 2: {}, 3: {}}
        self.events: list[ev.Event] = []
        for number in (1, 2, 3) if joins else ():
            self.obey(number)

    def given(self, *events: ev.Event) -> None:
        self.example.and_given(*events)

    def ask(self, number: int, **fields: Any) -> SrResponse:
        keys = tuple(self.keys.values())
        lun = Reservation(is_supported=self.has_keys, keys=keys, is_held=bool(keys))
        defaults: dict[str, Any] = {
            "term": self.pool.term,
            "lun": lun,
            "active": self.active[number],
        }
        request = SrRequest(sr_uuid=SR_UUID, **(defaults | fields))
        context = self.example.next_context("SrRequest")
        self.events, response = decide_sr_request(self.pool, host_ref(number), request, context)
        self.example.record(self.events)
        assert response.term == self.pool.term
        return decode(encode(response), SrResponse)

    def obey(self, number: int) -> SrResponse:
        """Let a host register and preempt keys as the leader commands, and report the result."""
        response = self.ask(number)
        if response.key:
            self.keys[number] = response.key
        self.keys = {x: key for x, key in self.keys.items() if key not in response.preempt}
        return self.ask(number, preempted=response.revoked)

    def claim(self, number: int, name: str = DISK, *, writes: bool = True) -> Verdict:
        response = self.ask(number, claims=({name: writes},))
        verdict = response.claims[0] if response.claims else response.access
        assert verdict is not None
        if verdict == GRANTED:
            writes |= self.active[number].get(name, False)
            self.active[number] = {**self.active[number], name: writes}
        return verdict

    def release(self, number: int, name: str = DISK) -> None:
        self.active[number] = {x: mode for x, mode in self.active[number].items() if x != name}
        self.ask(number)

    def lock(self, number: int, *frees: str) -> Verdict:
        response = self.ask(number, wants_lock=True, frees=frees)
        verdict = response.lock or response.access
        assert verdict is not None
        return verdict

    def state(self, number: int) -> KeyState | None:
        access = access_of(self.pool, SR_UUID, host_ref(number))
        return None if access is None else access.state

    def fence(self, *survivors: Any) -> None:
        """Declare host 1 dead, and fence it because host 2 claims DISK."""
        assert self.claim(1) == GRANTED
        self.given(lost(1, *survivors))
        assert self.claim(2).error
        self.obey(2)
        assert self.claim(2) == GRANTED

    def alerts(self) -> list[str]:
        return [alert.name for alert in active_alerts(self.example) if alert.name.startswith("SR_")]

    def restore(self) -> None:
        hosts = tuple(host_ref(number) for number in (1, 2, 3))
        self.given(ev.PoolRestored(pool=POOL, hosts=hosts))

    def confirm(self, *numbers: int) -> None:
        for number in numbers:
            self.given(
                ev.HostConfirmedAfterRestore(host=host_ref(number), lost_count=0), alive(number)
            )


# --- I38: a volume has one writing host


@pytest.mark.parametrize("writes", [True, False])
def test_a_halted_vms_disk_is_not_opened_until_its_last_host_has_deactivated_it(
    writes: bool,
) -> None:
    san = San()
    assert san.claim(1) == GRANTED
    refused = san.claim(2, writes=writes)
    assert refused.error[:3] == ("SR_BACKEND_FAILURE", "DISK_LOCKED", DISK)
    assert "host-1 has not deactivated" in refused.error[3]
    assert (san.events, refused.is_final) == ([], False)
    san.release(1)
    assert san.claim(2, writes=writes) == GRANTED


def test_a_reset_vm_starts_elsewhere_only_after_its_hosts_key_is_gone() -> None:
    san = San()
    san.given(vm_started())
    san.claim(1)
    san.given(lost(1))
    san.example.when_called("VM.power_state_reset", VM).then_apply()
    assert "has not been preempted" in san.claim(2).error[3]
    assert san.ask(2).preempt == (san.keys[1],)
    assert san.claim(2).error
    san.obey(2)
    assert san.claim(2) == GRANTED
    assert [type(x) for x in san.events] == [aev.VolumesDeactivated, aev.VolumesActivated]


def test_a_read_claim_does_not_downgrade_a_volume_that_may_have_writes_in_flight() -> None:
    san = San()
    san.claim(1)
    assert san.claim(1, writes=False) == GRANTED
    san.ask(1)
    assert san.claim(2).error


def test_a_base_image_that_a_backup_keeps_mapped_can_be_read_once_its_writes_have_ended() -> None:
    san = San()
    san.claim(1)
    assert san.claim(2, writes=False).error
    san.ask(1, active={DISK: False})
    assert san.claim(2, writes=False) == GRANTED
    assert san.lock(3, DISK).error


def test_only_the_two_hosts_of_a_live_migration_write_together() -> None:
    san = San()
    san.given(vm_started())
    san.claim(1)
    assert san.claim(2).error
    san.given(operation_accepted(VmOperation.POOL_MIGRATE, destination=host_ref(2)))
    assert san.claim(3).error
    assert san.claim(2) == GRANTED


def test_a_host_that_has_not_released_a_migrated_disk_cannot_reuse_its_old_claim() -> None:
    san = San()
    migration = operation_accepted(VmOperation.POOL_MIGRATE, destination=host_ref(2))
    san.given(vm_started(), migration)
    assert [san.claim(1), san.claim(2)] == [GRANTED, GRANTED]
    san.given(ev.TaskSucceeded(task=migration.task), ev.VmHalted(vm=VM, reason="killed"))
    assert san.claim(1).error


def test_hosts_share_an_image_that_a_guest_reads_a_sharable_disk_and_the_heartbeat() -> None:
    san = San(sharable=True)
    san.given(vm_started(), vm_started(OTHER_VM))
    san.given(vbd_created(VbdRef("second"), vdi=OTHER_VDI, userdevice="1"))
    for name, writes in ((DISK, True), (OTHER_DISK, False), (HEARTBEAT_VOLUME, True)):
        assert [san.claim(1, name), san.claim(2, name, writes=writes)] == [GRANTED, GRANTED]
    assert san.claim(2, OTHER_DISK).error, "only the guest's other disk is sharable"


def test_a_group_of_claims_is_granted_as_a_whole_or_not_at_all() -> None:
    san = San()
    san.claim(1)
    response = san.ask(2, claims=({OTHER_DISK: True, DISK: True}, {"draft": True}))
    assert [bool(verdict.error) for verdict in response.claims] == [True, False]
    assert san.claim(3, OTHER_DISK) == GRANTED


@pytest.mark.parametrize("sender", [{"term": 0}, {"epoch": 7}, {"journal": "old"}])
def test_a_request_for_another_leader_or_from_another_agent_releases_nothing(sender: Any) -> None:
    san = San()
    san.claim(1)
    assert san.ask(1, active={}, **sender).access is None
    assert san.events == []


# --- I39 and I40: the metadata lock


def test_the_lock_of_a_live_host_never_times_out() -> None:
    san = San()
    assert san.lock(1) == GRANTED
    san.example.after(86_400).and_given(
        HostBecameUnreachable(host=host_ref(1), evidence="no watchdog")
    )
    san.ask(1, holds_lock=True)
    assert "host-1 has not finished" in san.lock(2).error[3]
    assert san.state(1) is KeyState.VALID
    san.ask(1)
    assert san.lock(2) == GRANTED


def test_the_lock_of_a_dead_host_ends_with_its_fencing() -> None:
    san = San()
    san.lock(1)
    san.given(lost(1))
    assert san.lock(2).error
    san.obey(2)
    assert san.lock(2) == GRANTED
    san.given(alive(1))
    assert san.ask(1, holds_lock=True).key == 0
    assert san.ask(1).key != 0


def test_a_volume_is_not_freed_while_another_host_has_it_mapped_even_for_reading() -> None:
    san = San()
    san.claim(1, writes=False)
    assert san.lock(2, DISK).error[0] == "VDI_IN_USE"
    assert san.lock(2, OTHER_DISK) == GRANTED
    assert san.claim(3, OTHER_DISK, writes=False).error
    san.release(1)
    assert san.lock(2, DISK) == GRANTED


def test_a_change_does_not_wait_for_a_volume_that_a_guest_uses() -> None:
    san = San()
    san.given(vm_started())
    san.claim(1)
    assert san.lock(2, DISK).is_final


# --- I41 and I42: fencing


def test_a_dead_host_keeps_its_key_while_nothing_waits_for_it() -> None:
    san = San()
    san.claim(1)
    san.given(lost(1))
    assert [san.claim(2, OTHER_DISK), san.lock(2)] == [GRANTED, GRANTED]
    assert san.ask(2).preempt == ()


def test_a_dead_host_is_not_fenced_for_an_optional_cleanup() -> None:
    san = San()
    san.claim(1)
    san.given(lost(1))
    verdict = san.ask(2, wants_lock=True, frees=(DISK,), may_fence=False).lock
    assert verdict is not None
    assert (verdict.is_final, san.state(1)) == (True, KeyState.VALID)
    assert verdict.error[-1] == "host-1 is not fenced"
    san.lock(2, DISK)
    san.obey(2)
    assert san.ask(2, wants_lock=True, frees=(DISK,), may_fence=False).lock == GRANTED


def test_a_host_is_not_fenced_for_the_disk_of_a_guest_that_it_may_still_run() -> None:
    san = San()
    san.given(vm_started())
    san.claim(1)
    san.given(lost(1, VM))
    assert san.claim(2).error
    assert san.lock(2, DISK).error
    assert san.state(1) is KeyState.VALID


def test_a_missing_key_proves_fencing_only_after_a_preemption_on_a_reserved_lun() -> None:
    san = San()
    san.claim(1)
    san.given(lost(1))
    san.claim(2)
    key = san.keys.pop(1)
    san.ask(2)
    san.ask(2, preempted=(key,), lun=Reservation(keys=(san.keys[2],), is_held=False))
    assert san.state(1) is KeyState.REVOKED
    san.ask(2, preempted=(key,))
    assert san.state(1) is KeyState.FENCED


def test_nothing_is_granted_while_a_preempted_key_is_back_on_the_lun() -> None:
    san = San()
    key = san.keys[1]
    san.fence()
    san.keys[1] = key
    assert "unknown reservation key" in san.claim(3, OTHER_DISK).error[3]
    san.obey(3)
    assert san.claim(3, OTHER_DISK) == GRANTED
    assert 1 not in san.keys


def fail_during_registration() -> tuple[San, int]:
    """Return a pool whose host 1 has died with a volume, and the key that it may still register."""
    san = San()
    san.claim(1)
    del san.keys[1]
    key = san.ask(1).key
    san.given(lost(1), ev.HaEnabled(pool=POOL))
    return san, key


@pytest.mark.parametrize("proof", ["confirmation", "boot", "report"])
def test_a_key_is_preempted_only_after_its_registration_has_ended(proof: str) -> None:
    san, key = fail_during_registration()
    assert "while it was registering" in san.claim(2).error[3]
    assert needs_power_cut(san.pool, san.pool.hosts[host_ref(1)])
    assert any("declare-dead host-1" in alert.body for alert in san.pool.alerts.values())
    san.keys[1] = key  # The command has arrived on one of the paths.
    keys = tuple(san.keys.values())
    san.ask(1, lun=Reservation(keys=keys, is_held=True, is_registering=True))
    response = san.ask(2)
    assert (response.revoked, response.preempt, response.access) == ((), (), GRANTED)

    if proof == "confirmation":
        san.given(*decide_host_dead(san.pool, host_ref(1), "it is off"))
    elif proof == "boot":
        san.given(booted(1, "second"))
    else:
        san.ask(1)
    assert san.claim(2).error
    san.obey(2)
    assert (san.claim(2), 1 in san.keys) == (GRANTED, False)


def test_a_key_that_the_lun_has_lost_is_replaced() -> None:
    san = San()
    san.claim(1)
    old, san.keys = san.keys[1], {}
    response = san.ask(1, key=old, claims=({OTHER_DISK: True},))
    assert (response.key in {0, old}, response.claims) == (False, ())
    assert san.obey(2).access == GRANTED
    assert san.claim(2).error
    assert san.alerts() == ["SR_RESERVATION_LOST"]


def test_the_volumes_of_an_ended_boot_are_free_once_its_key_is_gone() -> None:
    san = San()
    san.claim(1)
    san.given(booted(1, "second"))
    assert san.claim(2).error
    san.obey(2)
    assert san.claim(2) == GRANTED


def test_a_new_boot_removes_the_key_and_the_record_of_the_previous_one() -> None:
    san = San()
    san.claim(1)
    san.given(booted(1, "second"))
    san.active[1], san.keys[9] = {}, san.keys.pop(1)
    assert san.obey(1).access == GRANTED
    assert (len(san.keys), len(san.pool.sr_access[SR_UUID])) == (3, 3)


def test_a_removed_host_is_still_fenced_before_its_volumes_are_reused() -> None:
    san = San()
    san.claim(1)
    san.given(lost(1))
    san.example.when_called("host.destroy", host_ref(1)).then_apply()
    assert "key of a removed host" in san.claim(2).error[3]
    san.obey(2)
    assert san.claim(2) == GRANTED
    assert (1 in san.keys, len(san.pool.sr_access[SR_UUID])) == (False, 2)


def test_the_keys_of_another_pool_are_cleared_only_on_request() -> None:
    san = San(joins=False)
    san.keys[9] = FOREIGN_KEY
    refused = san.ask(1)
    assert (refused.key, refused.preempt, san.claim(1).is_final) == (0, (), True)
    assert f"device_config:{CLEAR_KEYS}" in obstacle(refused)[0]
    config = {CLEAR_KEYS: "36001"}
    san.given(ev.FieldSet(object_class="PBD", ref=pbd_ref(1), field="device_config", value=config))
    assert san.obey(1).access == GRANTED
    assert list(san.keys) == [1]


def test_a_pool_does_not_take_back_a_lun_from_which_another_has_cleared_its_keys() -> None:
    san = San()
    old, san.keys = san.keys[1], {9: FOREIGN_KEY}
    assert (san.ask(1, key=old).key, san.events) == (0, [])


def test_a_host_without_a_pbd_gets_no_key() -> None:
    san = San(joins=False)
    san.given(sev.PbdDestroyed(pbd=pbd_ref(1)))
    assert (san.ask(1).is_unknown, san.events) == (True, [])


# --- I43: rejoining


def test_a_fenced_host_gets_a_new_key_only_with_the_mappings_of_its_own_guests() -> None:
    san = San()
    san.given(vm_started(OTHER_VM))
    old = san.keys[1]
    for name in (OTHER_DISK, HEARTBEAT_VOLUME, f"tpm-{OTHER_VM_UUID}"):
        san.claim(1, name)
    san.fence(OTHER_VM)
    assert san.ask(1).key == 0
    san.given(alive(1))
    refused = san.ask(1)
    assert (refused.key, refused.stale) == (0, (DISK,))
    assert "host-1 was fenced from the LUN" in obstacle(refused)[0]
    san.release(1)
    assert san.obey(1).access == GRANTED
    assert san.keys[1] > old
    assert san.claim(2, OTHER_DISK).error


def test_a_fenced_host_has_an_alert_and_gets_no_new_work_until_it_has_a_key() -> None:
    san, hosts = San(), [host_ref(1), host_ref(2)]
    san.fence()
    san.given(alive(1))
    usage = Usage([*san.pool.sr_access])
    assert (san.alerts(), prefer_healthy(san.pool, hosts, usage)) == (["SR_HOST_FENCED"], hosts[1:])
    assert prefer_healthy(san.pool, hosts, Usage()) == hosts
    san.release(1)
    assert (san.alerts(), prefer_healthy(san.pool, hosts, usage)) == ([], hosts)


def test_a_stale_mapping_stays_stale_if_its_vm_is_sent_back_to_the_fenced_host() -> None:
    san = San()
    san.fence()
    san.release(2)
    san.given(alive(1), operation_accepted(VmOperation.START_ON))
    assert san.ask(1).stale == (DISK,)


def test_the_last_host_leaves_its_key_on_the_lun_while_another_is_fenced() -> None:
    san = San()
    san.fence()
    assert (san.ask(3, is_leaving=True).key, san.events) == (0, [])
    del san.keys[3]
    san.ask(3, is_leaving=True)
    assert san.state(3) is None
    san.release(2)
    assert san.ask(2, is_leaving=True).key == san.keys[2]


def test_an_sr_is_destroyed_only_when_no_other_host_can_write_and_then_leaves_no_key() -> None:
    san = San()
    san.given(lost(1), *(sev.VdiDestroyed(vdi=x) for x in list(san.pool.vdis)))
    san.given(*(sev.PbdDetached(pbd=pbd_ref(number)) for number in (1, 2, 3)))
    del san.keys[2]
    san.ask(2, is_leaving=True)
    assert "declare-dead host-1" in str(san.example.when_called("SR.destroy", SR).refusal)

    san.given(*decide_host_dead(san.pool, host_ref(1), "it is off"))
    san.example.when_called("SR.destroy", SR).then_apply()
    assert [x.host for x in san.pool.in_flight(StorageOperationRecord).values()] == [host_ref(3)]
    san.obey(3)
    assert (list(san.keys), san.ask(3, is_leaving=True).key) == ([3], 0)


# --- LUNs without persistent reservations


def test_without_reservations_only_a_confirmation_fences_a_host() -> None:
    san = San(has_keys=False)
    san.claim(1)
    san.given(lost(1), ev.HaEnabled(pool=POOL))
    assert not needs_power_status(san.pool, san.pool.hosts[host_ref(1)])
    refused = san.claim(2)
    assert (refused.is_final, "declare-dead host-1" in refused.error[3]) == (True, True)
    assert san.obey(2).access == GRANTED
    assert san.claim(2).error
    assert needs_power_status(san.pool, san.pool.hosts[host_ref(1)])
    assert needs_power_cut(san.pool, san.pool.hosts[host_ref(1)])
    assert san.example.when_called("host.destroy", host_ref(1)).refusal is not None
    san.given(*decide_host_dead(san.pool, host_ref(1), "it is off"))
    assert san.claim(2) == GRANTED
    assert not needs_power_cut(san.pool, san.pool.hosts[host_ref(1)])


def test_without_reservations_the_sr_and_the_failover_plan_say_so() -> None:
    san = San(has_keys=False)
    san.given(vm_started())
    plan = san.example.answer("pool.ha_compute_vm_failover_plan", [host_ref(1)], [VM])
    assert "awaits_confirmation" in plan[VM]
    assert (san.pool.srs[SR].lacks_reservations, san.alerts()) == (
        True,
        ["SR_WITHOUT_RESERVATIONS"],
    )


def test_an_sr_that_is_created_on_a_lun_without_reservations_raises_an_alert() -> None:
    issued = aev.SrKeyIssued(host=host_ref(1), sr_uuid=SR_UUID)
    pool = given(*a_pool(), issued, *an_sr(1, type="lvmoiscsi")).pool
    assert pool.srs[SR].lacks_reservations
    assert "SR_WITHOUT_RESERVATIONS" in [alert.name for alert in pool.alerts.values()]


def test_without_reservations_the_heartbeat_volume_does_not_prevent_a_hosts_removal() -> None:
    san = San(has_keys=False)
    san.claim(1, HEARTBEAT_VOLUME)
    san.given(lost(1))
    san.example.when_called("host.destroy", host_ref(1)).then_apply()


def test_without_reservations_a_new_boot_frees_the_volumes() -> None:
    san = San(has_keys=False)
    san.claim(1)
    san.given(lost(1), booted(1, "second"))
    old = san.pool.sr_access[SR_UUID][0]
    assert not san.claim(2).is_final
    assert san.events == [old.event(aev.SrHostFenced, evidence="the host has booted again")]
    assert san.claim(2) == GRANTED


def test_a_confirmation_does_not_replace_the_preemption_of_a_key() -> None:
    san = San()
    san.claim(1)
    san.given(*decide_host_dead(san.pool, host_ref(1), "it is off"))
    assert san.claim(2).error


# --- a restore of the log


@pytest.mark.parametrize("has_keys", [True, False])
def test_a_restored_pool_grants_nothing_until_every_host_has_reported(has_keys: bool) -> None:
    san = San(has_keys=has_keys)
    san.restore()
    san.active[1] = {DISK: True}
    assert san.claim(2).error
    san.confirm(1, 2, 3)
    san.ask(3)
    assert "host-1 has not reported" in san.claim(2).error[3]
    assert san.ask(2).preempt == ()
    san.ask(1, holds_lock=True)
    assert san.claim(2, OTHER_DISK) == GRANTED
    assert san.claim(2).error
    assert san.lock(2).error


def test_the_commands_of_an_unconfirmed_host_do_not_wait_for_its_confirmation() -> None:
    san = San()
    san.restore()
    san.confirm(1)
    assert [x and x.is_final for x in (san.ask(2).access, san.ask(1).access)] == [True, False]


def test_a_restored_pool_preempts_the_key_of_a_dead_host_before_any_grant() -> None:
    san = San()
    san.restore()
    san.confirm(2, 3)
    san.given(*decide_host_dead(san.pool, host_ref(1), "it is off"))
    san.ask(3)
    assert san.claim(2).error
    san.obey(2)
    assert (san.claim(2), 1 in san.keys) == (GRANTED, False)


def test_a_host_that_was_fenced_after_the_backup_must_remove_its_stale_mappings() -> None:
    san = San()
    san.given(vm_started(OTHER_VM))
    san.restore()
    san.confirm(1, 2, 3)
    del san.keys[1]
    san.active[1] = {DISK: True, OTHER_DISK: True, f"tpm-{OTHER_VM_UUID}": True, "removed": True}
    refused = san.ask(1)
    assert (refused.key, refused.stale) == (0, (DISK, "removed"))


def test_an_sr_that_is_forgotten_retains_only_the_records_of_possible_writers() -> None:
    san = San()
    san.claim(1)
    san.given(sev.SrForgotten(sr=SR))
    assert [x.host for x in san.pool.sr_access[SR_UUID]] == [host_ref(1)]


@pytest.mark.parametrize("is_mapped", [False, True])
def test_a_scan_does_not_fence_a_dead_host_to_delete_an_abandoned_volume(is_mapped: bool) -> None:
    san, image = San(), vdi_created(VdiRef(derive_ref("abandoned", "VDI")))
    abandoned = with_changes(image, managed=False, is_incomplete=True)
    san.given(abandoned)
    if is_mapped:
        assert san.claim(2, abandoned.location) == GRANTED
    san.given(lost(2), lost(3))
    san.example.when_called("SR.scan", SR).then_apply()
    (scan,) = san.pool.in_flight(StorageOperationRecord).values()
    deletions = collect_unused_images(san.pool, scan, storage_observation())
    assert len(deletions) == (0 if is_mapped else 1)


STOPPED_FOR_LOSS: Final = ev.VmRestartScheduled(vm=VM, cause=RestartCause.STORAGE_LOST)


def test_a_live_host_without_paths_is_fenced_for_the_volume_of_its_stopped_guest() -> None:
    san = San()
    assert (san.claim(1), san.claim(1, OTHER_DISK)) == (GRANTED, GRANTED)
    san.given(vm_started(OTHER_VM), *loses(1), STOPPED_FOR_LOSS)
    san.claim(2)
    assert "key of host-1 has not been preempted" in san.claim(2).error[3]
    assert san.state(1) is KeyState.REVOKED
    assert "SR_HOST_FENCED" in san.alerts()
    san.obey(2)
    assert san.claim(2) == GRANTED
    assert san.claim(2, OTHER_DISK).error

    assert (san.ask(1).stale, san.state(1)) == ((DISK,), KeyState.FENCED)
    san.release(1)
    assert (san.state(1), san.active[1]) == (KeyState.VALID, {OTHER_DISK: True})


@pytest.mark.parametrize(
    "facts",
    [
        [path(1, is_up=False), STOPPED_FOR_LOSS],
        [path(1, is_up=True), inaccessible(1), STOPPED_FOR_LOSS],
        [path(1, is_up=False), with_changes(inaccessible(1), subject="other"), STOPPED_FOR_LOSS],
        [
            path(1, is_up=False),
            with_changes(inaccessible(1), failure=Failure.FULL),
            STOPPED_FOR_LOSS,
        ],
        loses(1),
        [*loses(1), with_changes(STOPPED_FOR_LOSS, cause=RestartCause.STOPPED)],
        [*loses(1), with_changes(STOPPED_FOR_LOSS, vm=OTHER_VM)],
        [*loses(1), STOPPED_FOR_LOSS, vm_started()],
    ],
)
def test_a_live_host_is_fenced_in_no_other_case(facts: list[ev.Event]) -> None:
    san = San()
    assert san.claim(1) == GRANTED
    san.given(*facts)
    assert san.claim(2).error
    assert san.lock(2, DISK).error
    assert san.state(1) is KeyState.VALID


def obstacle(response: SrResponse) -> tuple[str, bool]:
    assert response.access is not None
    return response.access.error[-1] if response.access.error else "", response.access.is_final


def test_each_refusal_of_access_says_why_and_whether_waiting_helps() -> None:
    san = San()
    assert obstacle(san.ask(1, lun=None)) == ("host-1 cannot read the LUN; check its paths", False)
    unreserved = Reservation(keys=tuple(san.keys.values()), is_held=False)
    response = san.ask(1, lun=unreserved, wants_lock=True)
    assert ("host-1 has not registered" in obstacle(response)[0], response.lock) == (True, None)
    san.given(HostBecameUnreachable(host=host_ref(1), evidence="no watchdog"))
    assert obstacle(san.ask(1)) == ("host-1 is not live", False)
    san.restore()
    san.confirm(2)
    assert "all hosts have reported" in obstacle(san.ask(2))[0]
    (san := San(joins=False)).given(sev.PbdDestroyed(pbd=pbd_ref(1)))
    assert obstacle(san.ask(1)) == ("host-1 has no PBD for the SR", True)


def test_only_the_host_that_creates_an_sr_gets_a_key_without_a_pbd_and_only_for_that_sr() -> None:
    example = given(*a_san_pool(3)).when_called("SR.create", *sr_create(ISCSI)).then_apply()
    (creation,) = example.pool.in_flight(StorageOperationRecord).values()
    example.and_given(*an_sr(1, 2, 3))

    def gets_key(host: Any, sr_uuid: str) -> bool:
        request = SrRequest(sr_uuid=sr_uuid, term=example.pool.term, lun=Reservation())
        return bool(
            decide_sr_request(example.pool, host, request, example.next_context("sr"))[1].key
        )

    new, other = (
        derive(creation.identity, "SR"),
        next(x for x in example.pool.hosts if x != creation.host),
    )
    assert [gets_key(creation.host, x) for x in (new, "unknown", SR_UUID)] == [True, False, False]
    assert not gets_key(other, new)


@pytest.mark.parametrize("state", [{"active": {DISK: False}}, {"holds_lock": True}], ids=str)
def test_a_host_cannot_leave_with_a_volume_or_the_lock(state: dict[str, Any]) -> None:
    san = San()
    del san.keys[1]
    assert "still has active volumes" in obstacle(san.ask(1, is_leaving=True, **state))[0]
    assert (obstacle(san.ask(1, is_leaving=True, lun=None)), san.state(1)) == (
        ("", False),
        KeyState.VALID,
    )
    for _ in range(2):
        assert (obstacle(san.ask(1, is_leaving=True)), san.state(1)) == (("", False), None)


def test_the_last_host_takes_its_key_with_it_if_no_other_is_fenced() -> None:
    san = San(joins=False)
    san.obey(1)
    assert san.ask(1, is_leaving=True).key == 0


def test_a_fenced_hosts_lock_is_taken_from_it_and_a_waiting_host_keeps_its_turn() -> None:
    san = San()
    san.lock(1)
    san.given(lost(1))
    san.lock(2)
    san.obey(2)
    request = SrRequest(
        sr_uuid=SR_UUID,
        term=san.pool.term,
        wants_lock=True,
        lun=Reservation(keys=tuple(san.keys.values()), is_held=True),
    )
    decision = decide_sr_request(
        san.pool, host_ref(2), request, san.example.next_context("sr"), has_turn=False
    )
    assert [type(event) for event in decision.events] == [aev.SrMetadataUnlocked]
    assert "other hosts are waiting" in str(decision.response.lock)


def test_a_change_is_told_of_a_volume_before_a_lock_and_a_claim_is_recorded_once() -> None:
    san = San()
    san.given(vm_started())
    assert (san.claim(1), san.claim(1), san.events, san.lock(1)) == (GRANTED, GRANTED, [], GRANTED)
    assert san.lock(2, DISK).error == (
        "VDI_IN_USE",
        DISK,
        "a guest or an operation on host-1 uses the volume",
    )


def test_a_restored_pool_adopts_the_key_that_the_host_uses_with_its_volumes() -> None:
    san = San()
    own, san.keys[9] = san.keys[1], san.keys[1] + 1
    san.restore()
    san.confirm(1, 2, 3)
    assert san.ask(1, key=own, active={DISK: True}).key == own
    access = access_of(san.pool, SR_UUID, host_ref(1))
    assert access is not None
    assert access.volumes == {DISK: True}


def test_a_restored_pool_does_not_adopt_a_key_that_other_hosts_are_preempting() -> None:
    san = San()
    old = san.keys[1]
    san.restore()
    san.confirm(1, 2, 3)
    (pbd,) = (x for x in san.pool.pbds.values() if x.host == host_ref(1))
    san.given(sev.PbdDetached(pbd=pbd.ref))
    assert san.ask(2).preempt == (old,)
    assert san.ask(1).key not in {0, old}


def test_a_restored_pool_spares_the_key_of_a_host_that_has_booted_since_the_backup() -> None:
    san = San()
    own = san.keys[1]
    san.restore()
    san.confirm(1, 2, 3)
    (pbd,) = (x for x in san.pool.pbds.values() if x.host == host_ref(1))
    san.given(sev.PbdDetached(pbd=pbd.ref), sev.PbdPlugScheduled(pbd=pbd.ref))
    assert san.ask(2).preempt == ()
    assert san.ask(1, key=own, active={DISK: True}).key == own


def test_a_key_that_was_lost_while_no_agent_used_it_raises_no_alert() -> None:
    san = San()
    old = san.keys.pop(1)
    assert (san.ask(1).key in (0, old), san.alerts()) == (False, [])


@pytest.mark.parametrize("has_guest", [True, False])
def test_a_fenced_host_keeps_a_volume_that_is_no_disk_only_for_a_guest(has_guest: bool) -> None:
    san, names = San(), ("overlay in flight", OTHER_DISK, boot_image(DISK))
    san.given(*[vm_started()] * has_guest)
    for name in (*names, "removed"):
        san.claim(1, name)
    san.given(lost(1, *[VM] * has_guest))
    san.lock(2, "removed")
    san.obey(2)
    san.given(alive(1))
    san.release(1, "removed")
    assert san.ask(1).stale == ((OTHER_DISK,) if has_guest else names)


@pytest.mark.parametrize("operation", ["guest", "copy", "merge"])
def test_only_the_current_boot_of_the_host_that_does_the_work_needs_a_volume(
    operation: str,
) -> None:
    san, names = San(), [DISK]
    if operation == "guest":
        san.given(vm_started())
        names += [boot_image(DISK), f"tpm-{san.pool.vms[VM].uuid}"]
    elif operation == "copy":
        san.example.when_called("VDI.copy", VDI, SR).then_apply()
    else:
        san.given(
            an_image("0"),
            an_image("1", "0"),
            sev.VdiRebased(vdi=VDI, parent=VdiRef("1"), is_found=False),
        )
        coalesce(san.example)
    work = next(iter(san.pool.in_flight(StorageOperationRecord).values()), None)
    names += [f"{disk.uuid}.qcow2" for disk in work.new_disks] if work else []
    for holder in san.pool.sr_access[SR_UUID]:
        is_working = holder.host == (work.host if work else host_ref(1))
        assert [is_needed(san.pool, holder, x) for x in names] == [is_working] * len(names)
        assert not is_needed(san.pool, holder, OTHER_DISK)
        assert not is_needed(san.pool, with_changes(holder, boot_id="earlier"), DISK)


def test_without_reservations_a_live_host_is_not_fenced_for_its_lost_paths() -> None:
    san = San(has_keys=False)
    san.claim(1)
    san.given(*loses(1), STOPPED_FOR_LOSS)
    assert (san.claim(2).is_final, san.state(1)) == (False, KeyState.VALID)
    san.given(lost(1))
    assert "no persistent reservations" in san.claim(2).error[3]


@pytest.mark.parametrize("case", ["other VM", "dead source"])
def test_a_migration_allows_no_second_writer_for_another_vm_or_a_dead_source(case: str) -> None:
    san = San()
    san.given(vm_started(), vm_started(OTHER_VM))
    assert san.claim(1, OTHER_DISK) == GRANTED
    vm = VM if case == "other VM" else OTHER_VM
    san.given(operation_accepted(VmOperation.POOL_MIGRATE, vm=vm, destination=host_ref(2)))
    if case == "dead source":
        san.given(lost(1, OTHER_VM))
    refused = san.claim(2, OTHER_DISK)
    assert ("on host-1 uses the volume" in refused.error[3], refused.is_final) == (True, False)


def test_only_the_dead_one_of_two_holders_is_fenced_and_loses_only_the_wanted_volume() -> None:
    san = San()
    for number, name in ((1, DISK), (1, "unwanted"), (3, OTHER_DISK)):
        san.claim(number, name)
    san.given(lost(1))
    both = ({DISK: True, OTHER_DISK: True},)
    response, old = san.ask(2, claims=both), san.pool.sr_access[SR_UUID][0]
    reason = "host-2 waits for its volumes or its lock"
    assert san.events == [old.event(aev.SrKeyRevoked, key=old.key, reason=reason)]
    assert (response.term, response.revoked) == (san.pool.term, (old.key,))
    assert san.ask(2, preempted=(old.key,)).revoked == (old.key,), "the key is still on the LUN"
    san.obey(2)
    evidence = "host-2 confirms that its key was preempted"
    assert san.events == [old.event(aev.SrHostFenced, evidence=evidence)]
    assert ("host-3 has not" in san.ask(2, claims=both).claims[0].error[3], san.events) == (
        True,
        [],
    )
    san.release(3, OTHER_DISK)
    assert san.ask(2, claims=both).claims == (GRANTED,)
    assert san.pool.sr_access[SR_UUID][0].volumes == {"unwanted": True}


def test_a_confirmation_fences_only_its_own_host_and_only_once() -> None:
    san = San(has_keys=False)
    san.lock(1)
    san.given(lost(1))
    assert san.lock(2).is_final
    events = decide_fenced_without_key(san.pool, host_ref(1), "it is off")
    assert events == [san.pool.sr_access[SR_UUID][0].event(aev.SrHostFenced, evidence="it is off")]
    san.given(*events)
    assert decide_fenced_without_key(san.pool, host_ref(1), "it is off") == []


def test_a_key_is_positive_and_specific_to_its_sr_its_host_and_its_event() -> None:
    san = San()
    keys = [new_key(san.pool, sr, host) for sr in (SR_UUID, "other") for host in san.pool.hosts]
    assert len({key >> 32 for key in keys}) == len(keys)
    assert all(0 < key < 2**63 and key % 2**32 == san.pool.sequence + 1 for key in keys)
    # Keys stay on the LUN during an update, so a new formula would take them for another pool's.
    assert keys[0] >> 32 == 0x3A0B97AC
    for sequence, serial in ((2**32 - 2, 2**32 - 1), (2**32 - 1, 1)):
        san.pool.sequence = sequence
        assert divmod(new_key(san.pool, SR_UUID, host_ref(1)), 2**32) == (keys[0] >> 32, serial)


def test_the_key_of_a_removed_host_is_preempted_and_not_taken_for_another_pools() -> None:
    san = San(joins=False)
    san.obey(1)
    san.given(lost(1))
    san.example.when_called("host.destroy", host_ref(1)).then_apply()
    assert (san.obey(2).access, list(san.keys)) == (GRANTED, [2])


def test_a_restored_pool_adopts_the_newest_key_and_protects_the_volumes_being_freed() -> None:
    san = San()
    san.keys[9] = san.keys[1] - 1
    san.restore()
    san.confirm(1, 2, 3)
    response = san.ask(1, holds_lock=True, frees=(DISK,))
    assert (response.key, response.preempt) == (san.keys[1], (san.keys.pop(9),))
    san.ask(3)
    assert "host-1 has not finished" in san.claim(2, writes=False).error[3]


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_without_reservations_a_restored_pool_awaits_a_dead_host_until_it_is_confirmed_off(
    is_confirmed: bool,
) -> None:
    san = San(has_keys=False)
    san.restore()
    san.confirm(1, 2, 3)
    san.given(lost(1))
    san.given(*decide_host_dead(san.pool, host_ref(1), "it is off") * is_confirmed)
    san.ask(3)
    assert (san.claim(2) == GRANTED) is is_confirmed


def test_only_an_unfenced_dead_host_with_the_volume_delays_its_removal() -> None:
    san = San(joins=False)

    def delayed() -> list[str]:
        return [x.location for x in san.pool.vdis.values() if is_mapped_by_dead_host(san.pool, x)]

    assert delayed() == connected_hosts(san.pool, SR_UUID) == []
    assert not lacks_reservations(san.pool, SR_UUID)
    san = San()
    assert (san.claim(1, OTHER_DISK), delayed()) == (GRANTED, [])
    san.given(lost(1))
    assert delayed() == [OTHER_DISK]
    san.claim(2, OTHER_DISK)
    san.obey(2)
    assert delayed() == []


def test_the_operation_of_a_dead_host_does_not_prevent_its_fencing() -> None:
    san = San()
    san.example.when_called("VDI.copy", VDI, SR).then_apply()
    (copy,) = san.pool.in_flight(StorageOperationRecord).values()
    holder, other, _ = sorted((1, 2, 3), key=lambda x: host_ref(x) != copy.host)
    san.claim(holder)
    san.given(lost(holder))
    san.claim(other)
    assert san.state(holder) is KeyState.REVOKED


def test_a_host_is_not_fenced_for_a_claim_that_its_surviving_guest_blocks_anyway() -> None:
    san = San()
    san.given(vm_started(OTHER_VM))
    assert (san.claim(1), san.claim(1, OTHER_DISK)) == (GRANTED, GRANTED)
    san.given(lost(1, OTHER_VM))
    (verdict,) = san.ask(2, claims=({DISK: True, OTHER_DISK: True},)).claims
    assert (verdict.error[2], san.events) == (OTHER_DISK, [])


def test_a_host_gets_a_key_only_while_its_lun_supports_reservations() -> None:
    san = San(has_keys=False)
    assert (san.ask(1).key, san.events) == (0, [])
    assert san.ask(1, lun=Reservation(is_supported=True)).key != 0
    assert (san.ask(1).key, "SR_RESERVATION_LOST" in san.alerts()) == (0, False)
