"""Alerts (XenAPI class `message`) from the pool and from clients, and their retention."""

from datetime import timedelta
from typing import Final

import pytest
from msgspec import structs

from pool_master.core.api.event_from import changes_since, parse_subscription
from pool_master.core.apply import alert_store
from pool_master.core.apply import alerts as alerting
from pool_master.core.log import events as ev
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.storage import StorageOperationRecord
from shared.backup.managed_state import WorkingSnapshot
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import (
    VTPM_STATE,
    CommandFailed,
    CommandSucceeded,
    DomainChange,
    DomainState,
)
from shared.xenapi.enums import (
    EventOperation,
    MessageClass,
    OnCrashBehaviour,
    SnapshotPurpose,
    VmOperation,
)
from shared.xenapi.errors import UnsafeImage
from tests.support.controllers import active_alerts
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    domain_changed,
    domain_observation,
    host_uuid,
    inventory,
    master_elected,
    operation_accepted,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr

DUE: Final = ev.VmRestartScheduled(vm=VM, cause=RestartCause.HOST_DEAD)
TRIED: Final = ev.VmRestartAttempted(vm=VM, host=HOST, task=task(9))


def said(example: Example) -> list[tuple[str, int, MessageClass]]:
    return [(x.name, x.priority, x.cls) for x in example.pool.alerts.values()]


def test_a_dead_host_and_its_return_raise_one_alert_each() -> None:
    example = given(*a_pool(2))
    assert said(example) == []
    example.when_lost(HOST, "no lease since 10 s").then_apply()
    example.and_given(
        ev.HostDeclaredDead(host=HOST, evidence="again"), ev.HostBecameLive(host=HOST)
    )
    assert said(example) == [
        ("HA_HOST_FAILED", 3, MessageClass.HOST),
        ("HA_HOST_WAS_FENCED", 4, MessageClass.HOST),
    ]
    lost, back = example.pool.alerts.values()
    assert (lost.obj_uuid, lost.body) == (
        host_uuid(1),
        "host-1 was declared dead: no lease since 10 s.",
    )
    assert back.body == "host-1 is live again after it was declared dead."


def test_the_dead_host_alert_lists_the_affected_vms() -> None:
    helped = vm_created(name_label="db", ha_restart_priority="restart", ha_always_run=True)
    other = vm_created(OTHER_VM, OTHER_VM_UUID, name_label="test")
    vms = [helped, other, vm_started(VM, HOST), vm_started(OTHER_VM, HOST)]
    example = given(*a_pool(2), ev.HaEnabled(pool=POOL), *vms)
    example.and_given(ev.HostDeclaredDead(host=HOST, evidence="burnt"))
    (lost,) = (x.body for x in example.pool.alerts.values() if x.name == "HA_HOST_FAILED")
    assert "on other hosts, if possible: db. These VMs stay down" in lost
    assert lost.endswith("on another host: test.")


def test_a_host_without_kvm_raises_an_alert() -> None:
    example = given(*a_pool(1))
    for accelerator in ("tcg", "tcg", "kvm"):
        version = {"accelerator": accelerator}
        example.when_host_reports(inventory(1, software_version=version)).then_apply()
    assert said(example) == [("HOST_WITHOUT_KVM", 3, MessageClass.HOST)]


def test_the_alert_about_emulation_names_its_cause_and_remedy() -> None:
    facts = {"accelerator": "tcg", "reason": "no_device", "detail": "/dev/kvm: Permission denied"}
    reported = inventory(1, software_version={"accelerator": "tcg"}, virtualization=facts)
    example = given(*a_pool(1))
    example.when_host_reports(reported).then_apply()
    (alert,) = example.pool.alerts.values()
    assert "Permission denied" in alert.body
    assert "modprobe kvm_intel" in alert.body


def test_a_disk_error_raises_an_alert_with_the_reason() -> None:
    example = given(*a_pool(1), *running())
    stopped = domain_observation(DomainState.PAUSED, disk_error="vda: no space left")
    example.when_host_reports(domain_changed(DomainChange.PAUSED, stopped)).then_apply()
    example.when_host_reports(
        domain_changed(DomainChange.RESUMED, domain_observation())
    ).then_apply()
    error, on_again = list(example.pool.alerts.values())[-2:]
    assert (error.name, error.priority, on_again.name) == ("VM_DISK_ERROR", 2, "VM_UNPAUSED")
    assert error.body == "vm is paused until its storage works again: vda: no space left."


def test_a_disk_error_during_a_start_raises_an_alert() -> None:
    example = given(*a_pool(1), vm_created()).when_called("VM.start", VM, False, False).then_apply()
    example.when_done(
        1, domain_observation(DomainState.PAUSED, disk_error="vda: I/O error")
    ).then_apply()
    assert [name for name, *_ in said(example)] == ["VM_STARTED", "VM_DISK_ERROR"]


def test_the_stale_domain_alert_is_deduplicated() -> None:
    def kept(incarnation: int, *error: str) -> ev.Event:
        return ev.StaleDomainRemovalFailed(
            host=HOST, vm_uuid=VM_UUID, incarnation=incarnation, error_info=error
        )

    example = given(*a_pool(1), kept(1, "locked for 30 s"), kept(1, "locked for 90 s"))
    assert said(example) == [("STALE_DOMAIN_REMOVAL_FAILED", 3, MessageClass.HOST)]
    (alert,) = example.pool.alerts.values()
    assert alert.obj_uuid == host_uuid(1)
    assert alert.body.startswith(f"host-1 could not remove an old domain of VM {VM_UUID}")
    example.and_given(kept(2), kept(VTPM_STATE))
    assert len(said(example)) == 2


def test_the_unsafe_image_alert_is_deduplicated() -> None:
    refused = UnsafeImage("disk.qcow2", "it is a link")
    example = given(*a_pool(1), vm_created())
    for number in (1, 3):
        example.when_called("VM.start", VM, False, False).then_apply()
        example.when_failed(number, refused.code, *refused.parameters).then_apply()
    assert said(example) == [("UNSAFE_IMAGE", 2, MessageClass.VM)]
    (alert,) = example.pool.alerts.values()
    assert alert.body.startswith("disk.qcow2 was not opened: it is a link.")


def test_a_failed_sr_attachment_raises_one_alert_with_advice() -> None:
    example = given(*a_pool(2), *an_sr(1, shared=True))
    for why in ("no answer", "/srv/disks is not there"):
        example.when_host_reports(inventory(2, is_first=True), number=2).then_apply()
        (plug,) = example.pool.in_flight(StorageOperationRecord).values()
        refused = CommandFailed(
            command_id=plug.command_id,
            task=plug.task,
            vm_uuid="",
            incarnation=0,
            code="SR_BACKEND_FAILURE",
            parameters=("", "", why),
        )
        example.when_host_reports(refused, number=2).then_apply()
    assert said(example) == [("PBD_PLUG_FAILED_ON_SERVER_START", 3, MessageClass.HOST)]
    (alert,) = example.pool.alerts.values()
    assert alert.body.startswith("host-2 cannot use disks: /srv/disks is not there.")

    example.when_host_reports(inventory(2, is_first=True), number=2).then_apply()
    (plug,) = example.pool.in_flight(StorageOperationRecord).values()
    example.when_called("host.set_name_label", HOST_2, "renamed").then_apply()
    example.when_called("SR.set_name_label", SR, "renamed").then_apply()
    attached = CommandSucceeded(
        command_id=plug.command_id, task=plug.task, vm_uuid="", incarnation=0
    )
    example.when_host_reports(attached, number=2).then_apply()
    assert active_alerts(example) == []
    assert "vmpool sr plug" in alert.body


def test_an_ha_restart_raises_an_alert_and_a_failed_one_has_higher_priority() -> None:
    ended = ev.VmRestartEnded(vm=VM, reason="it is Running")
    example = given(*a_pool(1), vm_created(), DUE, TRIED, vm_started(VM, HOST, 2), ended)
    (alert,) = example.pool.alerts.values()
    assert (alert.name, alert.priority, alert.obj_uuid) == ("VM_STARTED", 5, VM_UUID)
    assert alert.body == "vm was restarted on host-1: its host was declared dead."
    given_up = ev.VmRestartAbandoned(vm=VM, error_info=("HOST_OFFLINE", HOST))
    example = given(*a_pool(1), vm_created(), DUE, TRIED, given_up)
    assert said(example) == [("HA_PROTECTED_VM_RESTART_FAILED", 2, MessageClass.VM)]


def test_an_obsolete_restart_raises_no_alert() -> None:
    example = given(*a_pool(1), vm_created(), DUE, ev.VmRestartEnded(vm=VM, reason="x"))
    assert said(example) == []


IN_WORDS: Final[list[tuple[ev.Event, str, str]]] = [
    (vm_started(), "VM_STARTED", "vm was started on host-1."),
    (ev.VmPaused(vm=VM), "VM_PAUSED", "vm is paused."),
    (ev.VmUnpaused(vm=VM), "VM_UNPAUSED", "vm was unpaused."),
    (vm_started(incarnation=2), "VM_REBOOTED", "vm was rebooted on host-1."),
    (ev.VmRebooted(vm=VM), "VM_REBOOTED", "vm was rebooted from inside the guest."),
    (ev.VmMigrated(vm=VM, host=HOST_2, domid=4), "VM_MIGRATED", "vm was migrated to host-2."),
    (ev.VmSuspended(vm=VM, image="i"), "VM_SUSPENDED", "vm is suspended."),
    (
        ev.VmResumed(vm=VM, host=HOST, incarnation=3, domid=5, memory_actual=1, vcpus=1),
        "VM_RESUMED",
        "vm was resumed on host-1.",
    ),
    (ev.VmHalted(vm=VM, reason="clean_shutdown"), "VM_SHUTDOWN", "vm is halted: clean_shutdown."),
]


def test_vm_lifecycle_events_raise_xenapi_alerts() -> None:
    example = given(*a_pool(2), vm_created(), *(event for event, _, _ in IN_WORDS))
    told = [(x.name, x.body) for x in example.pool.alerts.values()]
    assert told == [(name, text) for _, name, text in IN_WORDS]
    assert {(x.priority, x.obj_uuid) for x in example.pool.alerts.values()} == {(5, VM_UUID)}


def test_a_crash_always_raises_a_high_priority_alert() -> None:
    crash = domain_changed(DomainChange.CRASHED, domain_observation(DomainState.CRASHED))
    for action in ("destroy", "preserve"):
        example = given(*a_pool(1), *running(actions_after_crash=OnCrashBehaviour(action)))
        example.after(1_000).when_host_reports(crash).then_apply()
        assert said(example)[1:] == [("VM_CRASHED", 2, MessageClass.VM)], action


def test_a_known_domain_raises_no_alert() -> None:
    example = given(*a_pool(1), *running(), vm_started(domid=8), ev.VmHalted(vm=VM, reason="x"))
    example.and_given(ev.VmHalted(vm=VM, reason="again"))
    assert [name for name, _, _ in said(example)] == ["VM_STARTED", "VM_SHUTDOWN"]


def test_a_resume_and_its_unpause_raise_one_alert() -> None:
    resumed = ev.VmResumed(vm=VM, host=HOST, incarnation=2, domid=5, memory_actual=1, vcpus=1)
    example = given(*a_pool(1), *running(), ev.VmSuspended(vm=VM, image="i"))
    example.and_given(
        operation_accepted(VmOperation.RESUME, incarnation=2), resumed, ev.VmUnpaused(vm=VM)
    )
    assert [name for name, _, _ in said(example)][1:] == ["VM_SUSPENDED", "VM_RESUMED"]


def test_the_snapshot_alert_refers_to_the_original_vm() -> None:
    snapshot = vm_created(OTHER_VM, OTHER_VM_UUID, name_label="before")
    taken = structs.replace(snapshot, snapshot_of=VM)
    (alert,) = given(*a_pool(1), vm_created(), taken).pool.alerts.values()
    assert (alert.name, alert.obj_uuid) == ("VM_SNAPSHOTTED", VM_UUID)


def test_alert_about_a_backup_snapshot_omits_its_internal_name() -> None:
    snapshot = vm_created(OTHER_VM, OTHER_VM_UUID, name_label=f"backup for store {OTHER_VM_UUID}")
    working = WorkingSnapshot(SnapshotPurpose.BACKUP, OTHER_VM_UUID)
    taken = structs.replace(snapshot, snapshot_of=VM, working_snapshot=working)
    (alert,) = given(*a_pool(1), vm_created(), taken).pool.alerts.values()
    assert "for its backup" in alert.body
    assert OTHER_VM_UUID not in alert.body


def test_busy_vms_do_not_hide_that_a_host_was_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alert_store, "ALERTS_MAX", 3)
    example = given(*a_pool(2), vm_created()).when_lost(HOST_2).then_apply()
    for incarnation in range(1, 5):
        example.and_given(vm_started(incarnation=incarnation), ev.VmHalted(vm=VM, reason="x"))
    assert [name for name, _, _ in said(example)] == [
        "HA_HOST_FAILED",
        "VM_STARTED",
        "VM_SHUTDOWN",
    ]


def test_a_shrinking_or_insufficient_failover_plan_raises_an_alert() -> None:
    def planned(count: int, *, is_overcommitted: bool = False) -> ev.Event:
        return ev.FailoverPlanned(
            pool=POOL, plan_exists_for=count, is_overcommitted=is_overcommitted
        )

    facts = [planned(2), planned(1), planned(2), planned(0, is_overcommitted=True)]
    assert said(given(*a_pool(1), *facts)) == [
        ("HA_POOL_DROP_IN_PLAN_EXISTS_FOR", 3, MessageClass.POOL),
        ("HA_POOL_OVERCOMMITTED", 3, MessageClass.POOL),
    ]


def test_only_a_change_of_leader_raises_an_alert() -> None:
    other = ev.MasterElected(term=3, master="master-2", address="192.0.2.2")
    example = given(*a_pool(1), master_elected(2), other)
    assert said(example) == [("POOL_MASTER_TRANSITION", 4, MessageClass.POOL)]


def test_a_client_creates_reads_and_dismisses_an_alert() -> None:
    example = given(*a_pool(1), vm_created())
    example.when_called("message.create", "BACKUP", "5", "VM", VM_UUID, "was saved").then_apply()
    (ref,) = example.answer("message.get_all")
    record = example.answer("message.get_record", ref)
    assert (record["name"], record["priority"], record["cls"]) == ("BACKUP", 5, "VM")
    assert (record["obj_uuid"], record["body"]) == (VM_UUID, "was saved")
    assert example.answer("message.get_by_uuid", record["uuid"]) == ref
    example.when_called("message.destroy", ref).then_apply()
    assert example.answer("message.get_all") == []
    example.when_called("message.destroy", ref).then_refused("HANDLE_INVALID", "message", ref)


def test_alerts_are_filtered_by_time_and_object() -> None:
    example = given(*a_pool(1), vm_created())
    example.when_called("message.create", "OLD", "5", "VM", VM_UUID, "").then_apply()
    then = datetime_from_us(example.now_us)
    example.after(10).when_called("message.create", "NEW", "5", "VM", VM_UUID, "").then_apply()
    example.when_called("message.create", "HOST", "5", "Host", host_uuid(1), "").then_apply()

    def names(method: str, *arguments: object) -> list[str]:
        return [record["name"] for record in example.answer(method, *arguments).values()]

    assert names("message.get_since", then) == ["NEW", "HOST"]
    assert names("message.get", "VM", VM_UUID, then) == ["NEW"]
    assert names("message.get", "VM", VM_UUID, then - timedelta(days=1)) == ["OLD", "NEW"]
    refs = example.answer("message.get_all")
    example.when_called("message.destroy_many", refs).then_apply()
    assert example.answer("message.get_all") == []


def test_only_repeated_failed_logins_raise_an_hourly_alert() -> None:
    example = given(
        *a_pool(1), ev.LoginFailed(), ev.LoginFailed(count=alerting.FAILED_LOGINS_THRESHOLD - 1)
    )
    assert not example.pool.alerts
    for _ in range(2):
        example.and_given(*[ev.LoginFailed(count=alerting.FAILED_LOGINS_THRESHOLD)] * 3).after(3601)
    told = [alert.name for alert in example.pool.alerts.values()]
    assert told == ["FAILED_LOGIN_ATTEMPTS"] * 2


def test_the_tenth_failed_login_raises_the_alert_although_its_event_counts_nine() -> None:
    example = given(*a_pool(1), ev.LoginFailed(), ev.LoginFailed(count=9, total=10))
    assert [alert.name for alert in example.pool.alerts.values()] == ["FAILED_LOGIN_ATTEMPTS"]


def test_a_client_sets_the_priority_of_an_alert() -> None:
    example = given(*a_pool(1), *running())
    for priority in ("0", "10"):
        example.when_called("message.create", "X", priority, "VM", VM_UUID, "").then_apply()
    assert [x.priority for x in example.pool.alerts.values() if x.name == "X"] == [0, 10]


@pytest.mark.parametrize(
    ("wish", "refusal"),
    [
        (("X", "1", "VM", "nobody", ""), ("UUID_INVALID", "VM", "nobody")),
        (("X", "1", "VMPP", VM_UUID, ""), ("UUID_INVALID", "VMPP", VM_UUID)),
    ],
)
def test_an_alert_about_an_unknown_object_is_refused(
    wish: tuple[str, ...], refusal: tuple[str, str, str]
) -> None:
    given(*a_pool(1), *running()).when_called("message.create", *wish).then_refused(*refusal)


def test_the_oldest_alert_is_evicted_above_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alert_store, "ALERTS_MAX", 2)
    example = given(*a_pool(1), vm_created())
    for number in range(3):
        name = f"N{number}"
        example.when_called("message.create", name, "5", "VM", VM_UUID, "").then_apply()
    assert [x.name for x in example.pool.alerts.values()] == ["N1", "N2"]
    assert len([key for key in example.pool.uuids if key[0] == "message"]) == 2


def test_alerts_reach_event_from_and_survive_a_savepoint() -> None:
    example = given(*a_pool(1))
    before = example.pool.sequence
    example.when_lost(HOST).then_apply()
    (alert,) = example.pool.alerts
    changes = changes_since(example.pool, parse_subscription(["message"]), before)
    assert [(x.object_class, x.operation, x.ref) for x in changes] == [
        ("message", EventOperation.ADD, alert)
    ]
    example.when_called("message.destroy", alert).then_apply()
    assert decode_pool(encode_pool(example.pool)).alerts == {}
    later = changes_since(example.pool, parse_subscription(["message"]), example.pool.sequence - 1)
    assert [x.operation for x in later] == [EventOperation.DEL]


def create(example: Example, name: str, priority: int = 3, about: str = "") -> None:
    example.when_called("message.create", name, priority, "VM", VM_UUID, "", about).then_apply()


def test_resolved_alerts_and_notices_are_evicted_before_current_problems(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(alert_store, "ALERTS_MAX", 3)
    example = (
        given(*a_pool(3), vm_created()).when_lost(HOST).then_apply().when_lost(HOST_2).then_apply()
    )
    example.and_given(ev.HostBecameLive(host=HOST_2))
    for name in ("VM_CRASHED", "OWN", "VM_FILESYSTEM_FULL", "VM_DUPLICATE_ADDRESS"):
        create(example, name)
    assert [name for name, _, _ in said(example)] == [
        "HA_HOST_FAILED",
        "VM_FILESYSTEM_FULL",
        "VM_DUPLICATE_ADDRESS",
    ]
    assert len(active_alerts(example)) == 3


def test_a_new_notice_is_retained_among_many_current_problems(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(alert_store, "ALERTS_MAX", 20)
    example = given(*a_pool(1), vm_created())
    for number in range(20):
        create(example, "VM_FILESYSTEM_FULL", about=f"/{number}")
    create(example, "VM_CRASHED", 2)
    create(example, "OWN")
    assert [name for name, _, _ in said(example)][-2:] == ["VM_CRASHED", "OWN"]


@pytest.mark.parametrize("name", ["VM_BACKUP_FAILED", "VM_FILESYSTEM_OK"])
def test_repetitions_and_recoveries_do_not_displace_active_alerts(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(alert_store, "ALERTS_MAX", 20)
    example = given(*a_pool(2), vm_created()).when_lost(HOST_2).then_apply()
    create(example, "VM_CRASHED", 2)
    for _ in range(30):
        create(example, name)
    assert [x for x, _, _ in said(example)] == ["HA_HOST_FAILED", "VM_CRASHED", *[name] * 18]


def test_the_name_of_an_alert_is_limited() -> None:
    request = "message.create", "N" * 257, 3, "VM", VM_UUID, ""
    refusal = "INVALID_VALUE", "name", "longer than 256 characters"
    given(*a_pool(1), vm_created()).when_called(*request).then_refused(*refusal)


def test_a_notice_and_an_alert_of_a_client_are_active_until_their_vm_is_destroyed() -> None:
    example = given(*a_pool(1), vm_created())
    for name, priority in (("VM_CRASHED", 2), ("OWN", 4), ("ROUTINE", 5), ("VM_FILESYSTEM_OK", 3)):
        create(example, name, priority)
    assert [x.name for x in active_alerts(example.after(10**7))] == ["VM_CRASHED", "OWN"]
    assert active_alerts(example.when_called("VM.destroy", VM).then_apply()) == []
    records = example.answer("message.get_all_records").values()
    assert [x["status"] for x in records] == ["resolved"] * 2 + ["informational"] * 2


def test_a_client_resolves_only_the_alerts_that_it_names() -> None:
    example = given(*a_pool(1), vm_created())
    for name, about in (("OWN", "a"), ("OWN", "b"), ("OTHER", "a")):
        create(example, name, about=about)
    example.when_called("message.resolve", "OWN", OTHER_VM_UUID, "a").then_nothing_new()
    example.when_called("message.resolve", "OWN", VM_UUID, "a").then_apply()
    example.when_called("message.resolve", "OWN", VM_UUID, "a").then_nothing_new()
    assert [(x.name, x.about) for x in active_alerts(example)] == [("OWN", "b"), ("OTHER", "a")]
