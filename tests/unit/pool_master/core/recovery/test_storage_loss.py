"""A guest is stopped after its live host's storage loss only if its restart is safe and possible."""

from collections.abc import Callable
from typing import Final

import pytest

from host_agent.shell.simulated.machine import simulated_card
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha.storage_loss import StorageLosses
from pool_master.core.log import events as ev
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log.ha_events import HaPaused, HostResponsive, HostUnresponsive
from pool_master.core.log.pci_events import HostPciDevicesChanged
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.recovery import storage_loss
from pool_master.core.recovery.downtime_alerts import decide_downtime_alerts
from pool_master.core.rules.capacity.placement import memory_available, memory_needed
from pool_master.core.rules.storage.sr_access import RELEASE_WAIT_MAX
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.messages import DomainObservation, DomainState, KillDomainWithoutPaths
from shared.xenapi.enums import PowerState, VbdMode, VmOperation
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.controllers import active_alerts, alerts, run_until_stable
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    POOL,
    condition_began,
    master_elected,
    operation_accepted,
)
from tests.support.spec import Example
from tests.support.storage import SR_UUID, an_sr
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    NO_ROOM,
    begun,
    guest,
    look,
    memory,
    vm_ref,
)
from tests.unit.pool_master.core.recovery.storage_losses import (
    DB,
    DELAY_S,
    a_lun,
    a_san_pool,
    answer,
    disk,
    inaccessible,
    loses,
    path,
    regains,
    stops,
    uuid_of,
)

SECOND: Final = SrRef(derive_ref("second", "SR"))


def setting(**values: str) -> ev.Event:
    other_config = {key.replace("_", "-"): value for key, value in values.items()}
    return ev.FieldSet(object_class="pool", ref=POOL, field="other_config", value=other_config)


def after_the_delay(example: Example) -> Example:
    return example.and_given(*loses(1)).after(DELAY_S)


def why(example: Example) -> str:
    example.and_given(ev.HostFreeMemoryReported(host=HOST, memory_free=0))  # Sets the pool's time.
    return reasons_of(example.pool, DB)[0].advice


def observed(example: Example, state: DomainState) -> DomainObservation:
    vm = example.vm(DB)
    return DomainObservation(vm_uuid=vm.uuid, incarnation=1, state=state, domid=vm.domid)


def test_the_guest_is_stopped_after_the_delay_and_its_destination_stays_reserved() -> None:
    example = a_san_pool().and_given(*loses(1))
    free = memory_available(example.pool, HOST_2) - memory_needed(example.vm(DB))
    assert stops(example.after(DELAY_S - 1)) == []
    assert "it will be restarted on another host at" in why(example)

    (stop,) = stops(example.after(1))
    ((_, command),) = plan_commands(example.pool, [stop.task])
    assert command.action == KillDomainWithoutPaths(sr_uuids=(SR_UUID,))
    assert memory_available(example.pool, HOST_2) == free
    assert begun(look(example.after(3_600))) == {}, "a timeout is no proof"

    answer(example, stop)
    assert example.vm(DB).power_state is PowerState.HALTED
    assert memory_available(example.pool, HOST_2) == free
    assert begun(look(example)) == {DB: HOST_2}


@pytest.mark.parametrize("has_queued_writes", [False, True])
def test_the_restart_waits_briefly_for_the_old_host_to_unmap_the_disk(
    has_queued_writes: bool,
) -> None:
    example = a_san_pool()
    (volume,) = (x.location for x in example.pool.vdis.values())
    example.and_given(aev.VolumesActivated(host=HOST, sr_uuid=SR_UUID, volumes={volume: True}))
    answer(example, stops(after_the_delay(example))[0])
    assert begun(look(example.after(RELEASE_WAIT_MAX.total_seconds() - 1))) == {}
    if has_queued_writes:
        example.after(1)
    else:
        example.and_given(aev.VolumesDeactivated(host=HOST, sr_uuid=SR_UUID, volumes=(volume,)))
    assert begun(look(example)) == {DB: HOST_2}


def test_the_stop_needs_and_holds_a_pci_device_on_the_destination() -> None:
    example = a_san_pool().and_given(HostPciDevicesChanged(host=HOST_2, changed=simulated_card(3)))
    example.when_called("PCI_group.create", {}).then_apply()
    (pci,), (group,) = example.pool.pcis, example.pool.pci_groups.values()
    example.when_called("PCI.set_PCI_group", pci, group.ref).then_apply()
    example.and_given(
        ev.MapKeySet(
            object_class="VM", ref=DB, field="other_config", key="pci-groups", value=group.uuid
        )
    )
    assert stops(after_the_delay(example)) == []
    example.when_called("PCI.disable_dom0_access", pci).then_apply()
    (stop,) = stops(example)
    assert example.pool.pcis[pci].attached_VMs == (DB,)
    answer(example, stop)
    assert begun(look(example)) == {DB: HOST_2}
    assert example.vm(DB).attached_PCIs == (pci,)


def test_a_domain_that_libvirt_could_not_remove_is_removed_later() -> None:
    example = after_the_delay(a_san_pool())
    answer(example, stops(example)[0], observation=observed(example, DomainState.SHUTOFF))
    assert example.pool.has_stale_domain(HOST, example.vm(DB))
    assert begun(look(example)) == {DB: HOST_2}


def test_a_refusal_of_the_host_releases_the_destination_and_begins_the_delay_again() -> None:
    example = after_the_delay(a_san_pool())
    free = memory_available(example.pool, HOST_2)
    paused = observed(example, DomainState.PAUSED)
    answer(example, stops(example)[0], error="OPERATION_NOT_ALLOWED", observation=paused)
    assert (memory_available(example.pool, HOST_2), dict(example.pool.restarts)) == (free, {})
    assert stops(example.after(DELAY_S - 1)) == []
    assert stops(example.after(1))


@pytest.mark.parametrize(
    "change",
    [
        loses(2),
        [NO_ROOM],
        [condition_began(HOST_2)],
        [ev.HostDeclaredDead(host=HOST_2, evidence="no lease")],
        [setting(ha_storage_loss="alert")],
    ],
)
def test_the_stop_is_cancelled_if_the_restart_becomes_impossible(change: list[ev.Event]) -> None:
    example = after_the_delay(a_san_pool())
    assert [x.is_cancelling for x in stops(example)] == [False]
    assert [x.is_cancelling for x in stops(example.and_given(*change))] == [True]


def test_only_the_vms_that_fit_are_stopped_in_their_start_order() -> None:
    half = memory(memory_available(a_san_pool().pool, HOST_2) // GIB // 2 + 1)
    example = a_san_pool(*guest("web", order=1, **half), *disk("web"), order=2, **half)
    assert [x.vm for x in stops(after_the_delay(example))] == [vm_ref("web")]
    assert "no healthy host with access to its storage could start it: host-2" in why(example)


def test_unprotected_and_unaffected_vms_are_not_stopped() -> None:
    others = (*guest("batch", **BEST_EFFORT), *disk("batch"), *guest("web"), *disk("web", SECOND))
    example = after_the_delay(a_san_pool(*a_lun(1, 2, sr=SECOND), *others))
    assert [x.vm for x in stops(example)] == [DB]


@pytest.mark.parametrize(
    "interruption",
    [
        [*loses(2), *regains(2)],
        [path(2, is_up=False), path(2, is_up=True)],
        [HostUnresponsive(host=HOST_2), HostResponsive(host=HOST_2)],
        [ev.HostDeclaredDead(host=HOST_2, evidence="no lease"), ev.HostBecameLive(host=HOST_2)],
        [master_elected(2)],
        [*regains(1), *loses(1)],
    ],
)
def test_the_other_host_must_have_had_access_throughout_the_delay(
    interruption: list[ev.Event],
) -> None:
    example = a_san_pool().and_given(*loses(1)).after(200).and_given(*interruption)
    assert stops(example.after(DELAY_S - 1)) == []
    assert stops(example.after(1))


def test_the_delay_is_configurable_within_limits() -> None:
    example = a_san_pool(setting(ha_storage_loss_delay_s="60")).and_given(*loses(1))
    assert stops(example.after(60))
    for key, value in (("ha-storage-loss-delay-s", "59"), ("ha-storage-loss", "reboot")):
        refusal = a_san_pool().when_called("pool.add_to_other_config", POOL, key, value).refusal
        assert refusal is not None
        assert refusal.code == "INVALID_VALUE"


def with_second_disk(*sr: ev.Event) -> Example:
    return a_san_pool(*sr, *disk("db", SECOND, device=1))


_CANNOT_REFUSE: Final = "the pool cannot make storage of the type {} refuse one host"
OBSTACLES: Final[dict[str, Callable[[], Example]]] = {
    "no other host has working access either": lambda: a_san_pool(*loses(2)),
    "ha-storage-loss is not restart": lambda: a_san_pool(setting(ha_storage_loss="alert")),
    "high availability is paused": lambda: a_san_pool(HaPaused(pool=POOL, until_us=2**52)),
    "holds all restarts": lambda: a_san_pool(ev.HaRestartsSuspended(pool=POOL, until_us=2**52)),
    "has no persistent reservations": lambda: a_san_pool(has_keys=False),
    _CANNOT_REFUSE.format("nfs"): lambda: with_second_disk(*an_sr(1, 2, sr=SECOND)),
    _CANNOT_REFUSE.format("rbd"): lambda: with_second_disk(*an_sr(1, 2, sr=SECOND, type="rbd")),
    "the SR disks on host-1 is local to its host": lambda: with_second_disk(
        *an_sr(1, sr=SECOND, type="lvm")
    ),
    "that it has no path": lambda: with_second_disk(*a_lun(1, 2, sr=SECOND)),
    "sharable disk": lambda: a_san_pool(*disk("db", device=1, sharable=True)),
    "registering": lambda: a_san_pool(aev.SrKeyIssued(host=HOST, sr_uuid=SR_UUID, key=9)),
    "must end first": lambda: a_san_pool(operation_accepted(VmOperation.PAUSE, 9, vm=DB)),
    "OPERATION_BLOCKED": lambda: a_san_pool(blocked_operations={VmOperation.START: "no"}),
    "could start it: host-2 is disabled": lambda: a_san_pool(NO_ROOM),
    "no healthy host": lambda: a_san_pool(condition_began(HOST_2, Dependency.MEMORY, Failure.FULL)),
}


@pytest.mark.parametrize("reason", OBSTACLES)
def test_a_vm_that_cannot_be_restarted_keeps_its_guest_and_gets_an_alert(reason: str) -> None:
    example = after_the_delay(OBSTACLES[reason]())
    assert VmOperation.HARD_SHUTDOWN not in [x.kind for x in stops(example)]
    assert reason in why(example)
    for _ in range(2):
        run_until_stable(example.after(30), decide_downtime_alerts)
    (alert,) = alerts(example, "HA_PROTECTED_VM_DOWN")
    assert "Its host host-1 cannot access the SR disks." in alert
    assert reason in alert

    run_until_stable(example.and_given(*regains(1)), decide_downtime_alerts)
    assert active_alerts(example, "HA_PROTECTED_VM_DOWN") == []


def test_requests_that_hang_on_a_working_path_stop_no_guest() -> None:
    example = a_san_pool().and_given(inaccessible(1)).after(DELAY_S)
    assert stops(example) == []
    assert "that it has no path" in why(example)


def test_a_vm_on_two_luns_is_stopped_when_both_have_been_lost_for_the_delay() -> None:
    example = after_the_delay(with_second_disk(*a_lun(1, 2, sr=SECOND)))
    assert stops(example.and_given(*loses(1, SECOND)).after(DELAY_S - 1)) == []
    (stop,) = stops(example.after(1))
    ((_, command),) = plan_commands(example.pool, [stop.task])
    assert command.action == KillDomainWithoutPaths(sr_uuids=(SR_UUID, uuid_of(SECOND)))


def test_a_read_only_disk_on_working_storage_needs_no_fencing() -> None:
    example = a_san_pool(*an_sr(1, 2, sr=SECOND), *disk("db", SECOND, device=1, mode=VbdMode.RO))
    assert stops(after_the_delay(example))


def test_the_plan_names_the_vms_that_would_only_get_an_alert() -> None:
    example = a_san_pool(*an_sr(1, 2, sr=SECOND), *guest("web"), *disk("web", SECOND))
    found = example.answer("pool.ha_compute_storage_loss_exceptions")
    assert [*found] == [vm_ref("web")]
    assert found[vm_ref("web")].endswith(_CANNOT_REFUSE.format("nfs"))


def test_an_outage_of_the_array_makes_the_controller_examine_no_vm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def examine(*arguments: object) -> None:
        raise AssertionError(f"{[x for x in arguments if isinstance(x, Vm)]} was examined")

    monkeypatch.setattr(storage_loss, "lost_srs", examine)
    monkeypatch.setattr(StorageLosses, "assess", examine)
    example = a_san_pool(hosts=3).and_given(*loses(1), *loses(2), *loses(3)).after(3_600)
    assert stops(example) == []
    assert stops(example.and_given(*regains(2)).after(DELAY_S - 1)) == []
