"""event.get_reasons: the questions that apply to an object, and the suggested remedies."""

import pytest

from pool_master.core.apply.backup import vm_backup_ref
from pool_master.core.explain.reason_types import causal_chain
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import backup_events as bev
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.ha_events import HaPaused, HostBecameUnreachable
from pool_master.core.rules.capacity.obstacles import LISTED_HOSTS_MAX
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.networks.pifs import pif_ids
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.network import NetworkConfig
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.protection.host_replication import (
    IdleReplication,
    StepFailure,
)
from pool_master.core.state.protection.replication import SiteReplication
from pool_master.core.state.with_changes import with_changes
from shared.backup.managed_state import HeldReplica
from shared.xenapi.enums import BackupState, HostOperation, MessageClass, VmOperation
from shared.xenapi.errors import HandleInvalid
from shared.xenapi.refs import NULL_VM, MessageRef, NetworkRef, derive, derive_ref
from tests.support.facts import (
    BEGINNING_US,
    HOST,
    HOST_2,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_described,
    host_ref,
    host_uuid,
    operation_accepted,
    running,
    task,
    task_uuid,
    vm_created,
)
from tests.support.spec import given
from tests.support.storage import SR, SR_UUID, an_sr, pbd_ref, vbd_created, vdi_created

NETWORK = NetworkRef(derive_ref("net", "network"))


def told(ref: str, *events: ev.Event) -> list[tuple[str, str]]:
    return [(each.state, each.advice) for each in reasons_of(given(*events).pool, ref)]


def key_of_vm(key: str, value: str) -> ev.MapKeySet:
    return ev.MapKeySet(object_class="VM", ref=VM, field="other_config", key=key, value=value)


def test_healthy_objects_have_no_reasons() -> None:
    assert told(HOST, *a_pool(), *an_sr(1, 2)) == []


def test_all_problems_of_a_host_are_listed() -> None:
    disabled = ev.HostDisabled(host=HOST_2, until_boot=True)
    unplugged = sev.PbdDetached(pbd=pbd_ref(2))
    silent = HostBecameUnreachable(host=HOST_2, evidence="no heartbeat")
    found = told(HOST_2, *a_pool(), *an_sr(1, 2), unplugged, disabled, silent)
    assert [state for state, _ in found] == [
        "host-2 is not available",
        "host-2 is disabled and accepts no new VMs",
        "host-2 is not connected to disks",
    ]
    assert "declare-dead" in found[0][1]
    assert "enabled automatically" in found[1][1]


def test_storage_names_the_hosts_that_do_not_reach_it() -> None:
    ((state, _),) = told(SR, *a_pool(), *an_sr(1, 2), sev.PbdDetached(pbd=pbd_ref(1)))
    assert state == "host-1 is not connected to disks"


def test_a_halted_vm_says_whether_a_host_could_run_it() -> None:
    disabled = [ev.HostDisabled(host=host) for host in (HOST, HOST_2)]
    assert told(VM, *a_pool(), vm_created()) == [("vm is Halted", "It can be started.")]
    ((_, advice),) = told(VM, *a_pool(), *disabled, vm_created())
    assert advice == "No host can run it now: host-1 is disabled, host-2 is disabled."
    assert told(VM, *a_pool(), *running()) == [("vm is Running on host-1", "")]


def test_a_vm_on_an_unreachable_host_is_not_reported_as_running() -> None:
    silent = HostBecameUnreachable(host=HOST, evidence="no heartbeat")
    (vm, _), (host, advice) = told(VM, *a_pool(), *running(), silent)
    assert vm == "vm was Running on host-1, which is not available"
    assert host == "host-1 is not available"
    assert "declare-dead" in advice


def test_a_vm_whose_host_failed_at_its_start_may_run_there() -> None:
    silent = HostBecameUnreachable(host=HOST, evidence="no heartbeat")
    (_, vm), (_, host) = told(
        VM, *a_pool(), vm_created(), operation_accepted(VmOperation.START), silent
    )
    assert "may be running it" in vm
    assert "declare-dead" in host


def test_a_vm_without_a_newer_backup_says_what_hinders_it() -> None:
    schedule = BackupSchedule(target="/srv/backups", time="02:00")
    made = {"2020-01-01T02-00-00Z": BackupState.BOOTED}
    backups = bev.VmBackupsReported(uuid=VM_UUID, name_label="vm", backups=made)
    scheduled = [*a_pool(), vm_created(), bev.BackupScheduleSet(schedule=schedule)]
    assert told(VM, *scheduled)[1] == ("vm has no backup", "The next backup runs at 02:00 UTC.")
    failed = AlertRaised(
        message=MessageRef(derive_ref("failed", "message")),
        uuid=derive("failed", "message"),
        name="VM_BACKUP_FAILED",
        priority=3,
        object_class=MessageClass.VM,
        obj_uuid=VM_UUID,
        body="vm: the folder is full",
    )
    found = told(vm_backup_ref(VM_UUID, ""), *scheduled, backups, failed)
    assert found == [
        (
            "The last backup of vm is from 2020-01-01 02:00 UTC",
            "The last attempt failed: vm: the folder is full. Fix the cause, and then back up the VM manually.",
        )
    ]
    deleted = [each for each in scheduled if not isinstance(each, ev.VmCreated)]
    ((_, advice),) = told(vm_backup_ref(VM_UUID, ""), *deleted, backups)
    assert "deleted" in advice


def test_an_unknown_object_is_refused() -> None:
    config = NetworkConfig(name_label="inside", bridge="xapi1")
    inside = nev.NetworkCreated(network=NETWORK, uuid=derive("net", "network"), config=config)
    assert told(NETWORK, *a_pool(), inside) == []  # it needs no interface of a host
    assert told(POOL, *a_pool())[0][0] == "High availability is off"
    with pytest.raises(HandleInvalid):
        told("OpaqueRef:gone", *a_pool())


def test_a_restart_is_explained_by_what_ended_the_guest() -> None:
    def event(kind: str, actor: str) -> dict[str, str]:
        return {"type": kind, "actor": actor}

    events = [
        event("OperationAccepted", "user:anna"),
        event("VmStarted", "host:1"),
        event("VmPowerStateReset", "master:1"),
        event("VmRestartScheduled", "master:1"),
        event("OperationAccepted", "master:1"),
        event("VmRestartAttempted", "master:1"),
        event("VmStarted", "host:2"),
    ]
    assert causal_chain(events) == events[:1:-1]
    assert causal_chain(events[:2]) == events[1::-1]


def test_an_overdue_replica_is_explained_by_its_error() -> None:
    failure = StepFailure(code="SR_FULL", text="SR_FULL")
    late = IdleReplication(sr=SR, every_s=60, is_overdue=True, failure=failure)
    ordered = ev.VmReplicationConfigured(vm=VM, replication=late)
    found = told(VM, *a_pool(), *an_sr(1, 2), vm_created(), ordered)[1]
    advice = "The last attempt failed, and will be retried: SR_FULL."
    assert found == ("The replica of vm in disks is overdue", advice)


def test_failing_replication_to_another_pool_is_explained() -> None:
    def of(order: SiteReplication) -> list[tuple[str, str]]:
        ordered = ev.VmSiteReplicationConfigured(vm=VM, replication=order)
        return told(VM, *a_pool(), vm_created(), ordered)[1:]

    assert of(SiteReplication(pool="attic")) == []
    ((state, advice),) = of(SiteReplication(pool="attic", error="attic does not answer"))
    assert state == "The replica of vm in pool attic has a problem"
    assert advice.endswith("attic does not answer.")
    ((state, advice),) = of(SiteReplication(pool="attic", is_overdue=True))
    assert state == "The replica of vm in pool attic is overdue"
    assert "Increase the interval" in advice


def test_a_vm_that_another_pool_runs_says_so() -> None:
    copy = set_state(VM, "held_replica", HeldReplica(source="home"))
    ((_, advice),) = told(VM, *a_pool(), vm_created(), copy)
    assert advice.startswith("This is a replica of a VM in pool home")


def test_a_vm_says_why_it_is_not_on_another_host() -> None:
    ((_, advice),) = told(VM, *a_pool(), *running(), ev.HostDisabled(host=HOST_2))
    assert advice == "It cannot run on these other hosts now: host-2 is disabled."


def test_in_a_large_pool_only_some_of_the_hosts_are_named_that_cannot_run_a_vm() -> None:
    hosts = [host_ref(number) for number in range(2, 41)]
    disabled = [ev.HostDisabled(host=host) for host in hosts]
    ((_, advice),) = told(VM, *a_pool(40), *running(), *disabled)
    assert advice.count("is disabled") == LISTED_HOSTS_MAX
    assert advice.endswith(f" and {len(hosts) - LISTED_HOSTS_MAX} more.")


def test_a_pool_that_cannot_protect_all_says_what_would_help() -> None:
    short = ev.FailoverPlanned(pool=POOL, plan_exists_for=0, is_overcommitted=True)
    lost = ev.HostDeclaredDead(host=HOST_2, evidence="no heartbeat")
    found = dict(told(POOL, *a_pool(3), ev.HaEnabled(pool=POOL), lost, short))
    assert "bring back host-2; or shut down" in found["High availability cannot protect all VMs"]
    assert "host-2 is not available" in found


def test_a_protected_vm_that_cannot_fail_over_is_named_with_the_cause() -> None:
    short = ev.FailoverPlanned(pool=POOL, plan_exists_for=0, is_overcommitted=True)
    protected = vm_created(name_label="web", ha_always_run=True, ha_restart_priority="restart")
    own = [*an_sr(1), vdi_created(name_label="data"), protected, vbd_created()]
    events = [*a_pool(2), *own, ev.HaEnabled(pool=POOL), short]
    advice = dict(told(POOL, *events))["High availability cannot protect all VMs"]
    assert "move the disks of web to shared storage; or" in advice
    ((_, advice),) = told(VM, *events)
    assert (
        advice == "It can be started, but not on every host: host-2 cannot access disks with data."
    )


def test_a_pool_says_which_master_has_failed_until_it_works_again() -> None:
    fails, works = (
        AlertRaised(
            message=MessageRef(derive_ref(name, "message")),
            uuid=derive(name, "message"),
            name=name,
            priority=2,
            object_class=MessageClass.POOL,
            obj_uuid="",
            about="host-2",
        )
        for name in ("MASTER_DEGRADED", "MASTER_RECOVERED")
    )
    assert "The master of host-2 has failed" in dict(told(POOL, *a_pool(), fails))
    assert len(told(POOL, *a_pool(), fails, works)) == 1


def test_storage_that_a_host_could_not_use_says_what_was_wrong() -> None:
    failed = AlertRaised(
        message=MessageRef(derive_ref("plug", "message")),
        uuid=derive("plug", "message"),
        name="PBD_PLUG_FAILED_ON_SERVER_START",
        priority=3,
        object_class=MessageClass.HOST,
        obj_uuid=host_uuid(1),
        body="host-1 cannot use disks: no route to the server.",
        about=SR_UUID,
    )
    unplugged = sev.PbdDetached(pbd=pbd_ref(1))
    ((_, advice),) = told(SR, *a_pool(), *an_sr(1, 2), unplugged, failed)
    assert "failed: host-1 cannot use disks: no route to the server. Fix" in advice


def test_a_pause_of_high_availability_says_when_it_ends() -> None:
    paused = HaPaused(pool=POOL, until_us=BEGINNING_US + 3_600_000_000)
    found = dict(told(POOL, *a_pool(), ev.HaEnabled(pool=POOL), paused))
    assert (
        found["High availability is paused"] == "It resumes automatically at 2024-04-20 13:00 UTC."
    )


def test_a_planned_host_stop_is_explained_by_its_request() -> None:
    stopped = ev.DeviceOperationAccepted(
        task=task(1),
        task_uuid=task_uuid(1),
        name_label="host.shutdown",
        object_class="host",
        device=HOST_2,
        name="",
        operation=HostOperation.SHUTDOWN,
        vm=NULL_VM,
        host=HOST_2,
        incarnation=0,
    )
    lost = ev.HostDeclaredDead(host=HOST_2, evidence="no heartbeat")
    pool = given(*a_pool(), ev.HostDisabled(host=HOST_2), stopped, lost).pool
    reason = reasons_of(pool, HOST_2)[0]
    assert reason.advice.startswith("A shutdown was requested")
    assert [clue.kind for clue in reason.related] == ["DeviceOperationAccepted"]


def test_a_host_without_a_network_that_others_have_says_how_it_gets_it() -> None:
    config = NetworkConfig(name_label="office", bridge="br5")
    office = nev.NetworkCreated(network=NETWORK, uuid=derive("net", "network"), config=config)
    pif, uuid = pif_ids(given(*a_pool()).pool, HOST, "br5")
    of_first = nev.PifIntroduced(pif=pif, uuid=uuid, host=HOST, network=NETWORK, device="eth0")
    ((state, advice),) = told(HOST_2, *a_pool(), office, of_first)
    assert state == "host-2 is not connected to office"
    assert "the bridge br5" in advice


def test_a_host_says_which_update_it_waits_for() -> None:
    update = {"version": "1.0", "packages": "", "step": "host-1 restarts"}
    begun = ev.FieldSet(object_class="pool", ref=POOL, field="software_update", value=update)
    old, new = (
        with_changes(host_described(2), software_version={"vmpool": version})
        for version in ("0.9", "1.0")
    )
    ((state, advice),) = told(HOST_2, *a_pool(), old, begun)
    assert state == "host-2 is waiting for the update to 1.0"
    assert advice.endswith("Current status: host-1 restarts.")
    assert told(HOST_2, *a_pool(), new, begun) == []


def test_an_update_of_the_pool_says_what_it_waits_for() -> None:
    update = {"version": "1.0", "packages": ""}
    found = []
    for value in (update, {**update, "error": "host-1: no space."}):
        begun = ev.FieldSet(object_class="pool", ref=POOL, field="software_update", value=value)
        found.append(told(POOL, *a_pool(), begun)[1])
    assert found[0][0] == "The pool is being updated to 1.0"
    assert (
        found[1][1]
        == "The update has stopped: host-1: no space. Fix the cause, and then resume the update."
    )


def test_reasons_about_the_pool_have_topics() -> None:
    example = given(*a_pool(2), HostBecameUnreachable(host=HOST_2, evidence="no lease"))
    topics = [each.topic for each in reasons_of(example.pool, POOL)]
    assert topics == ["high_availability", "host_unavailable:host-2"]
