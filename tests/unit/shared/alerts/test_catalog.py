"""Every alert about a condition is raised by the product, and is resolved when the condition ends.

A scenario is a generator. It yields the pool each time the problem exists, and ends the problem
after its last `yield`. The scenarios use the product's decisions, jobs and client functions.
"""

import asyncio
import random
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from copy import copy
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, cast
from unittest.mock import MagicMock

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from host_agent.shell.qemu.system_disk import SystemDisks
from pool_master.core.alerts.resolution import HAS_ENDED, decide_resolved_alerts
from pool_master.core.devices.duplicate_macs import decide_duplicate_mac_alerts
from pool_master.core.devices.limits import decide_limits, request_limits
from pool_master.core.ha.bindings import decide_unbound
from pool_master.core.ha.fence_devices import (
    decide_device_failed,
    decide_device_removed,
    decide_device_verified,
)
from pool_master.core.ha.pause import END_WARNING_S, decide_pause
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import sr_access_events as aev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.generation_events import SrRollbackDetected
from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.log.live_events import VmGuestAgentResponsive, VmGuestAgentUnresponsive
from pool_master.core.log.subject_events import PasswordFileTotpEnrolled, PasswordFileTotpReset
from pool_master.core.networks.drift import decide_unrepaired
from pool_master.core.protection.backup.overdue import decide_overdue_backups
from pool_master.core.protection.host_replication.failover import decide_automatic_failover
from pool_master.core.protection.site_replication.recovery_site import decide_replica_retention
from pool_master.core.protection.snapshot_schedules.runs import decide_snapshots
from pool_master.core.protection.status import decide_overdue_replicas
from pool_master.core.reconciler.storage.overcommit import decide_overcommit
from pool_master.core.recovery.clock import decide_comparison
from pool_master.core.recovery.downtime_alerts import decide_downtime_alerts
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.networks.vifs import new_vif
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.state.clock import ClockComparison
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.sr_generation import SrRollback
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import DeviceOperation
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.coalescing import ALERT_DEPTH, decide_deep_chains
from pool_master.core.storage.sr_rollback import decide_rollback_alerts
from pool_master.core.vm.disk_loss import decide_disk_loss_alerts
from pool_master.core.vm.guest_alerts import decide_address_alerts, decide_filesystem_alerts
from pool_master.core.vm.readiness import decide_readiness, vms_awaiting_readiness
from pool_master.core.vm.time_zones import decide_unknown_zones
from pool_master.shell.election.registry import (
    LogDamage,
    MasterEntry,
    MasterRegistry,
    ServedCertificate,
)
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.backups import run_backup_schedules
from pool_master.shell.leader.certificate import report_expiry
from pool_master.shell.leader.log_check import report_log_damage
from pool_master.shell.leader.loop_lag import LoopLag
from pool_master.shell.leader.notifier import Notifier
from pool_master.shell.leader.password_files import PasswordFileAlerts
from pool_master.shell.leader.pool_backups import PoolBackupAlert
from pool_master.shell.leader.publishing import FAILED_CHECKS_MIN, PublisherMonitor
from pool_master.shell.leader.stalled_jobs import StalledJobs
from pool_master.shell.leader.standbys import report_masters
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.metrics import Metrics
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType, Kind
from shared.forecast.results import CaseForecast, CaseKind, Forecast, VmForecast
from shared.forecast.summary import summarize
from shared.hardware.host_conditions import Dependency, Failure
from shared.hardware.host_facts import AcceleratorReason, Virtualization
from shared.messaging.stores import StoreState
from shared.messaging.topics import Topics
from shared.process.background import in_background
from shared.protocol import messages
from shared.protocol.certificate import HostCa
from shared.protocol.cleanups import Cleanup, CleanupChanged, CleanupKind
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.filesystems import Filesystem
from shared.protocol.messages import DomainChange, DomainState, HostNetwork, StorageStalled
from shared.storage.luns import LunPath
from shared.storage.space_reserve import Space
from shared.xenapi.enums import AlertStatus
from shared.xenapi.jobs import ForecastJob, PatchJob
from shared.xenapi.refs import VdiRef, VmRef, derive, derive_ref
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.support import load
from tests.support.controllers import active_alerts, context_of, run_until_stable
from tests.support.example_client import client_of
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    condition_began,
    condition_ended,
    domain_changed,
    domain_observation,
    host_described,
    host_ref,
    inventory,
    running,
    vm_created,
    vm_started,
)
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.keys import authority
from tests.support.luns import ISCSI, a_san_pool, san_inventory
from tests.support.merges import an_image, coalesce, report_result
from tests.support.rewound_pool import RewoundPool
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    SR_UUID,
    VDI,
    a_disk,
    an_sr,
    disk_observation,
    pbd_ref,
    storage_observation,
    vbd_created,
    vdi_created,
)
from tests.support.store_alerts import QueuedAlerts
from tests.support.vms import vm_record
from tests.unit.pool_master.core.devices import vifs
from tests.unit.pool_master.core.maintenance import patches
from tests.unit.pool_master.core.protection.host_replication.steps import go_on, ordered
from tests.unit.pool_master.shell.leader.lost_secrets import empty_store
from tests.unit.pool_master.shell.leader.notifying import Receiver
from vmpool.backup.jobs import operations, site
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.jobs.site import _report_clock_skew
from vmpool.backup.site.clocks import ClockSkew
from vmpool.backup.site.replication import SiteReplicator
from vmpool.backup.store.damage import report_damage
from vmpool.cli.vm.actions import storage_errors
from vmpool.client import lookup
from vmpool.client.alerts import AlertingBatch, alert_schedule_failure, create_alert, resolve_alert
from vmpool.client.errors import OperationError
from vmpool.client.progress import BackgroundProgress
from vmpool.machine.log_store import monitor
from vmpool.machine.log_store.resync import RepairError
from vmpool.machine.log_store.system_disk import MasterDiskAlert
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S
PROTECTED: Final[dict[str, Any]] = {"ha_restart_priority": "restart", "ha_always_run": True}
HA: Final = ev.HaEnabled(pool=POOL)
CLASSES: Final = {"pool": "Pool", "host": "Host", "VM": "VM", "SR": "SR", "VMSS": "VMSS"}

Steps = Iterator[Example]
Scenario = Callable[[], Steps]
SCENARIOS: Final[list[tuple[AlertType, Scenario]]] = []


def scenario(*types: AlertType) -> Callable[[Scenario], Scenario]:
    def register(function: Scenario) -> Scenario:
        SCENARIOS.extend((each, function) for each in types)
        return function

    return register


def now(example: Example) -> datetime:
    return datetime_from_us(example.now_us)


def call(example: Example, method: str, *arguments: Any) -> Example:
    return example.when_called(method, *arguments).then_apply()


def report(example: Example, body: Any, number: int = 1) -> Example:
    return example.when_host_reports(body, number=number).then_apply()


def run(example: Example, *controllers: Any) -> Example:
    run_until_stable(example, *controllers)
    return example


def run_job(example: Example, job: Callable[[Writer], Awaitable[object]]) -> Example:
    """Run a periodic job once, on a new leader."""

    async def lead() -> None:
        log = MemoryLog(MemoryRecords())
        writer = Writer(log, example.pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: example.now_us)
        async with in_background(writer.run):
            await job(writer)

    # Without a recent event, the leader would take the elapsed time for a step of its clock.
    example.and_given(ev.ObjectTouched(object_class="pool", ref=POOL))
    asyncio.run(lead())
    return example


def finish(example: Example, *error: str, number: int = 1, **result: Any) -> Example:
    """Report the result of the only storage or device operation in flight."""
    kinds = StorageOperationRecord | DeviceOperation
    (operation,) = (x for x in example.pool.operations.values() if isinstance(x, kinds))
    step: Any = {
        "command_id": operation.command_id,
        "task": operation.task,
        "vm_uuid": "",
        "incarnation": 0,
    }
    if error:
        return report(
            example, messages.CommandFailed(**step, code=error[0], parameters=error[1:]), number
        )
    return report(example, messages.CommandSucceeded(**step, **result), number)


def finish_start(example: Example) -> Example:
    (start,) = example.pool.operations_of(example.vm())
    started = vm_started(VM, start.host, start.incarnation)
    return example.and_given(started, ev.TaskSucceeded(task=start.task))


# --- hosts and high availability


@scenario(catalog.HA_HOST_FAILED)
def a_host_returns() -> Steps:
    example = given(*a_pool(2)).when_lost(HOST).then_apply().when_lost(HOST_2).then_apply()
    yield example
    yield report(example, inventory(2), 2)
    report(example, inventory(1))


@scenario(catalog.HA_HOST_FAILED)
def a_failed_host_is_removed() -> Steps:
    example = given(*a_pool(2)).when_lost(HOST_2).then_apply()
    yield example
    call(example, "host.destroy", HOST_2)


def conditions_end_one_by_one(dependency: Dependency, failure: Failure, subject: str) -> Steps:
    example = given(*a_pool(2), *an_sr(1, 2))
    events = [condition_began(host, dependency, failure, subject) for host in (HOST, HOST_2)]
    yield example.and_given(*events)
    yield example.and_given(condition_ended(events[0]))
    example.and_given(condition_ended(events[1]))


SCENARIOS.extend(
    (alert_type, partial(conditions_end_one_by_one, dependency, failure, subject))
    for alert_type, dependency, failure, subject in (
        (catalog.HOST_DEGRADED, Dependency.HYPERVISOR, Failure.HANGS, ""),
        (catalog.HOST_RESOURCE_LOW, Dependency.MEMORY, Failure.LOW, ""),
        (catalog.HOST_DISK_FAILING, Dependency.DISK, Failure.FAILS, "disk sda"),
        (catalog.SR_INACCESSIBLE, Dependency.STORAGE, Failure.FAILS, SR_UUID),
        (catalog.SR_SPACE_LOW, Dependency.STORAGE, Failure.LOW, SR_UUID),
        (catalog.SR_SPACE_EXHAUSTED, Dependency.STORAGE, Failure.FULL, SR_UUID),
        (catalog.NETWORK_DEGRADED, Dependency.NETWORK, Failure.FAILS, "br0"),
    )
)


@scenario(catalog.HA_PROTECTED_VM_DOWN)
def a_protected_vm_restarts_late() -> Steps:
    example = given(*a_pool(3), HA, *running(**PROTECTED)).after(1_000).when_lost(HOST).then_apply()
    example.and_given(ev.HostDisabled(host=HOST_2), ev.HostDisabled(host=host_ref(3)))
    for seconds in (0, 300):
        run(example.after(seconds), decide_restarts, decide_downtime_alerts)
    yield example
    call(example, "host.enable", HOST_2)
    run(finish_start(run(example.after(300), decide_restarts)), decide_downtime_alerts)


@scenario(catalog.VM_SHUTDOWN)
def a_vm_that_stopped_with_its_host_is_started() -> Steps:
    example = given(*a_pool(1), *running()).when_lost(HOST).then_apply()
    yield report(example, inventory(1))
    finish_start(call(example, "VM.start", VM, False, False))


@scenario(catalog.HA_PROTECTED_VM_RESTART_FAILED)
def a_vm_is_started_after_its_restart_failed() -> Steps:
    best_effort = running(ha_restart_priority="best-effort")
    example = given(*a_pool(2), HA, *best_effort).after(1_000).when_lost(HOST).then_apply()
    for _ in range(10):
        for start in run(example.after(600), decide_restarts).pool.operations_of(example.vm()):
            example.and_given(ev.TaskFailed(task=start.task, error_info=("BOOTLOADER_FAILED",)))
    yield example
    finish_start(call(example.skip_commands(20), "VM.start", VM, False, False))


@scenario(catalog.HA_RESTARTS_AWAIT_HOSTS)
def most_hosts_return() -> Steps:
    example = given(*a_pool(5), HA)
    for number in (1, 2, 3):
        vm = VmRef(f"OpaqueRef:{number}")
        example.and_given(
            vm_created(vm, derive(vm, "VM"), **PROTECTED), vm_started(vm, host_ref(number))
        )
    for number in (1, 2, 3):
        example.when_lost(host_ref(number)).then_apply()
    yield run(example, decide_restarts)
    for number in (1, 2, 3):
        run(report(example, inventory(number), number), decide_restarts)


@scenario(catalog.HA_POOL_OVERCOMMITTED)
def the_only_spare_host_returns() -> Steps:
    example = given(*a_pool(2), HA, *running(**PROTECTED))
    run(call(example, "pool.set_ha_host_failures_to_tolerate", POOL, 1), decide_restarts)
    yield run(example.when_lost(HOST_2).then_apply(), decide_restarts)
    run(report(example, inventory(2), 2), decide_restarts)


@scenario(catalog.HA_POOL_DROP_IN_PLAN_EXISTS_FOR)
def both_spare_hosts_return() -> Steps:
    example = given(*a_pool(3), HA, *running(**PROTECTED))
    run(call(example, "pool.set_ha_host_failures_to_tolerate", POOL, 2), decide_restarts)
    for number in (2, 3):
        run(example.when_lost(host_ref(number)).then_apply(), decide_restarts)
    for number in (2, 3):
        yield example
        run(report(example, inventory(number), number), decide_restarts)


def forecast(example: Example, downtime_s: float | None) -> Example:
    vm = VmForecast(
        vm=VM,
        name="vm",
        priority="restart",
        host="host-1",
        restart_s=downtime_s,
        downtime_s=downtime_s,
    )
    case = CaseForecast(
        name="host-1", kind=CaseKind.MACHINE, machines=("host-1",), vms=(vm,), is_tolerated=True
    )
    result = summarize(Forecast(pool=POOL, sequence=1, time_us=1, cases=(case,)), "")
    (job,) = queued_jobs(example.after(DAY_S), ForecastJob)
    return call(example, "task.end_job", job.id, "", [], msgspec.json.encode(result).decode())


def a_bad_forecast() -> Example:
    example = forecast(given(*a_pool(2), HA, *running(**PROTECTED)), None)
    return end_first_job(example.after(DAY_S), ForecastJob, "out of memory")


@scenario(catalog.HA_FORECAST_AT_RISK, catalog.HA_FORECAST_FAILED)
def the_forecast_improves() -> Steps:
    example = a_bad_forecast()
    yield example
    forecast(example, 40)


@scenario(catalog.HA_FORECAST_AT_RISK, catalog.HA_FORECAST_FAILED)
def the_forecast_is_switched_off() -> Steps:
    example = a_bad_forecast()
    yield example
    call(example, "pool.disable_ha")


def an_expiring_pause() -> Example:
    example = call(given(*a_pool(1), HA), "pool.pause_ha", HOUR_S)
    example.record(decide_unbound(example.pool, HOST, None))
    return run(example.after(HOUR_S - END_WARNING_S), decide_pause)


@scenario(catalog.HA_PAUSED, catalog.HA_PAUSE_EXPIRING)
def a_pause_expires() -> Steps:
    example = an_expiring_pause()
    yield example
    run(example.after(END_WARNING_S), decide_pause)


@scenario(catalog.HA_PAUSED, catalog.HA_PAUSE_EXPIRING)
def ha_is_disabled_during_a_pause() -> Steps:
    example = an_expiring_pause()
    yield example
    call(example, "pool.disable_ha")


@scenario(catalog.HA_PAUSE_EXPIRING)
def a_pause_is_extended() -> Steps:
    example = an_expiring_pause()
    yield example
    call(example, "pool.pause_ha", HOUR_S)


@scenario(catalog.FENCE_DEVICE_FAILED)
def a_failed_fence_device_is_removed() -> Steps:
    example = given(*a_pool(1))
    yield example.and_given(*decide_device_failed(example.pool, HOST, "a", is_miswired=False))
    example.record(decide_device_removed(example.pool, HOST))


@scenario(catalog.FENCE_DEVICE_MISWIRED)
def a_fence_device_is_rewired() -> Steps:
    example = given(*a_pool(1))
    yield example.and_given(*decide_device_failed(example.pool, HOST, "a", is_miswired=True))
    yield example.and_given(*decide_device_verified(example.pool, HOST, "a"))
    example.record(decide_device_verified(example.pool, HOST, "b"))


@scenario(catalog.HOST_OVERLOADED)
def an_overload_ends() -> Steps:
    example = given(*a_pool(1), load.pool_setting("balance", "auto"), *load.guest("db", HOST, 95))
    for minutes in (0, 16):
        load.run_controller(example.after(minutes * 60))
    yield example
    example.and_given(load.load_seen("db", 10))
    for minutes in (0, 16):
        load.run_controller(example.after(minutes * 60))


@scenario(catalog.HOST_OUTDATED)
def an_outdated_host() -> Steps:
    example = given(*a_pool(1))
    yield example.when_host_reports(with_changes(inventory(1), capabilities=("hvm",))).then_apply()
    example.when_host_reports(inventory(1)).then_apply()


@scenario(catalog.HOST_NEEDS_PATCHING)
def a_host_needs_a_reboot() -> Steps:
    example = patches.with_machines(given(*a_pool(1)))
    yield patches.raise_alerts(patches.report(example, 1, reboot_reasons=("a new kernel",)))
    patches.raise_alerts(patches.report(example, 1))


@scenario(catalog.POOL_PATCH_STOPPED)
def a_patch_run_stops() -> Steps:
    example = patches.with_machines(given(*a_pool(1))).when_called("pool.patch").then_apply()
    yield end_first_job(example, PatchJob, "n1 has not returned")
    example.when_called("pool.patch").then_apply()


@scenario(catalog.HOST_WITHOUT_KVM)
def a_host_gets_kvm() -> Steps:
    example = report(given(*a_pool(1)), inventory(software_version={"accelerator": "tcg"}))
    yield example
    assumed = Virtualization(accelerator="kvm", reason=AcceleratorReason.UNVERIFIED).to_map()
    yield report(
        example, inventory(software_version={"accelerator": "kvm"}, virtualization=assumed)
    )
    report(example, inventory(software_version={"accelerator": "kvm"}))


@scenario(catalog.STALE_DOMAIN_REMOVAL_FAILED)
def an_operator_removes_a_stale_domain() -> Steps:
    failed = ev.StaleDomainRemovalFailed(
        host=HOST, vm_uuid=VM_UUID, incarnation=1, error_info=("x",)
    )
    example = given(*a_pool(1), *running(), ev.VmHalted(vm=VM, reason="x"), failed)
    yield example
    yield report(example, inventory(1, domain_observation())).and_given(failed)
    report(example, inventory(1))


# --- masters, clocks, certificates and software


@scenario(catalog.MASTER_DEGRADED)
def two_masters_recover() -> Steps:
    errors = {"n1": {"error": "it does not respond"}, "n2": {"error": "it does not respond"}}

    async def masters() -> dict[str, dict[str, str]]:
        return errors

    def check() -> Example:
        return run_job(example, lambda x: report_masters(x, masters, {}, grace_period_s=0))

    example = given(*a_pool(1))
    for master in errors.values():
        yield check()
        master["error"] = ""
    check()


@scenario(catalog.MASTER_DEGRADED)
def the_services_that_see_a_masters_fault_restart() -> Steps:
    def check(store: str, error: str = "", **others: dict[str, str]) -> Example:
        async def masters() -> dict[str, dict[str, str]]:
            return {"n1": {"log_store_state": store, "error": error}, **others}

        grace_s = 0 if error else 30
        return run_job(example, lambda x: report_masters(x, masters, {}, grace_period_s=grace_s))

    example = given(*a_pool(1))
    yield check("behind", "its log store is incomplete")
    yield check("unknown")
    yield check(
        "none", "", **{"Server name unknown at this time": {"error": "it does not respond"}}
    )
    monitor_store(example, StoreState(damage="a bit"))
    yield check("complete")
    monitor_store(example, StoreState())
    check("complete")


@scenario(catalog.POOL_BACKUP_MISSING)
def the_pool_is_backed_up_after_an_edit_of_its_schedule() -> Steps:
    def check() -> Example:
        return run_job(example, lambda writer: PoolBackupAlert(lambda: writer).report())

    example = given(*a_pool(1))
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/mnt/b"}).then_apply()
    assert not active_alerts(check(), "POOL_BACKUP_MISSING")
    for _ in range(2):
        example.after(31 * 3_600)
        yield check()
        example.when_called("pool.set_backup_schedule", POOL, {"time": "03:00"}).then_apply()
        yield check()
        example.when_called("VM_backup.report_pool_backup", "", "5f0c").then_apply()
        assert not active_alerts(check(), "POOL_BACKUP_MISSING")


@scenario(catalog.POOL_RESTORED)
def the_hosts_of_a_restored_pool_report() -> Steps:
    example = given(*a_pool(2), ev.PoolRestored(pool=POOL, hosts=(HOST, HOST_2)))
    for number in (1, 2):
        yield example
        report(example, inventory(number), number)


@scenario(catalog.SECRET_MISSING)
def a_lost_second_factor_is_reset() -> Steps:
    async def check(writer: Writer) -> None:
        store = empty_store(writer)
        for _ in range(2):
            await store.report()

    example = given(*a_pool(1), PasswordFileTotpEnrolled(user="root", enrolment="lost"))
    yield run_job(example, check)
    run_job(example.and_given(PasswordFileTotpReset(user="root")), check)


@scenario(catalog.PASSWORD_FILE_LINE_IGNORED)
def a_master_restarts_with_a_corrected_password_file() -> Steps:
    def check(problem: str) -> Example:
        me = MasterEntry(name="n1", address="", reads=1, password_file_problem=problem)
        registry = MasterRegistry(cast("Any", None), me)
        return run_job(example, lambda x: PasswordFileAlerts(lambda: x, registry).report())

    example = given(*a_pool(1))
    yield check("line 2 is ignored")
    yield check("line 3 is ignored")
    check("")


@scenario(catalog.ALERT_CHANNEL_FAILED)
def a_channel_passes_its_second_test() -> Steps:
    async def check(writer: Writer, refusals: int) -> None:
        receiver = Receiver()
        receiver.refusals = refusals
        settings = AlertSettings({"chat": receiver})
        await Notifier(writer, ChangeNotifier(), settings, writer.now_us).test()

    example = given(*a_pool(1))
    yield run_job(example, lambda writer: check(writer, 1))
    run_job(example, lambda writer: check(writer, 0))


@scenario(catalog.JOB_CANNOT_START)
def a_job_without_a_worker_leaves_the_queue() -> Steps:
    async def check(writer: Writer) -> None:
        monitor = StalledJobs("n1", {}, clock=[100.0, 0.0].pop)
        for _ in range(2):
            await monitor.report(writer)

    example = given(*a_pool(1))
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/mnt/b"}).then_apply()
    yield run_job(example, check)
    run_job(example.when_called("pool.set_backup_schedule", POOL, {}).then_apply(), check)


@scenario(catalog.LOG_DAMAGED)
def the_log_is_repaired_and_verified() -> Steps:
    def check(**findings: Any) -> Example:
        me = MasterEntry(name="n1", address="", reads=1, **findings)
        registry = MasterRegistry(cast("Any", None), me)
        return run_job(example, lambda writer: report_log_damage(writer, registry, {}))

    example, damage = given(*a_pool(1)), LogDamage(places="stream/1", text="a bit", check=1)
    yield check(log_damage=damage)
    yield check()  # A restarted master has not verified the log yet.
    check(is_log_intact=True)
    yield check(log_damage=damage)
    yield check(log_damage=damage)  # A new leader does not repeat the alert.
    check(is_log_intact=True)
    assert len(example.pool.alerts) == 2, "only a new alert is sent"


@scenario(catalog.MASTER_OVERLOADED)
def the_leader_stops_stalling() -> Steps:
    async def lead(writer: Writer, stalls: int, *, since_s: float = 0.0) -> None:
        lag = LoopLag(writer, Metrics())
        lag._started_at -= since_s
        for _ in range(stalls):
            lag.record(2.0)
        await lag.report()

    example = given(*a_pool(1))
    yield run_job(example, partial(lead, stalls=3))
    yield run_job(example, partial(lead, stalls=0))  # A new leader has not proven itself yet.
    yield run_job(example, partial(lead, stalls=1, since_s=HOUR_S))
    run_job(example, partial(lead, stalls=0, since_s=HOUR_S))


@scenario(catalog.EVENT_STREAM_STALLED)
def the_publisher_catches_up() -> Steps:
    async def lead(writer: Writer, rounds: int, checks: int) -> None:
        monitor = PublisherMonitor(writer, cast("Any", SimpleNamespace(rounds=rounds, problem="")))
        for _ in range(checks):
            await monitor.report()

    example = given(*a_pool(1))
    yield run_job(example, partial(lead, rounds=0, checks=FAILED_CHECKS_MIN))
    yield run_job(example, partial(lead, rounds=0, checks=1))  # A new leader has published nothing.
    run_job(example, partial(lead, rounds=1, checks=1))


class Store:
    """A log store that cannot be repaired, as its scanner and its repair method."""

    def __init__(self, state: StoreState) -> None:
        self._state = state

    def scan(self) -> StoreState:
        return self._state

    async def expected_end(self) -> int:
        return 0

    async def repair(self) -> None:
        raise RepairError("no peer responds")

    async def finish(self) -> None:
        pass


def monitor_store(example: Example, state: StoreState) -> Example:
    """Run a new store monitor until it has made two calls, or one for an unsupported version."""

    async def watch() -> None:
        alerts, store, client = QueuedAlerts(), cast("Any", Store(state)), client_of(example)
        bus = MemoryBus(MemoryBroker(random.Random(1)), "n1")
        watcher = monitor.StoreMonitor(
            "n1", store, bus, Topics("sim"), repair_method=store, pool_alerts=alerts
        )
        async with in_background(watcher.run), asyncio.timeout(60):
            for _ in range(1 if state.is_unsupported else 2):
                alert_type, text = await alerts.queue.get()
                if text:
                    create_alert(client, alert_type, text, about="n1")
                else:
                    resolve_alert(client, alert_type, "n1")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(monitor, "ALERT_INTERVAL_S", 0.001)
        asyncio.run(watch())
    return example


async def test_a_new_monitor_does_not_call_a_truncated_store_intact(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Truncated(Store):
        async def expected_end(self) -> int:
            return 9

    monkeypatch.setattr(monitor, "ALERT_INTERVAL_S", 0.001)
    monkeypatch.setattr(monitor, "SCAN_INTERVAL_S", 0.05)
    topics, alerts = Topics("sim"), QueuedAlerts()
    store = cast("Any", Truncated(StoreState(ends={topics.log_stream: 5})))
    bus = MemoryBus(MemoryBroker(random.Random(1)), "n1")
    watcher = monitor.StoreMonitor(
        "n1", store, bus, topics, repair_method=store, pool_alerts=alerts
    )
    async with in_background(watcher.run), asyncio.timeout(60):
        assert "is damaged" in (await alerts.queue.get())[1]


@scenario(catalog.MASTER_DISK_LOW)
def space_is_freed_on_a_master_while_its_machine_service_restarts() -> Steps:
    example = given(*a_pool(1))

    def check_disk(free: int) -> None:
        alerts, disks = QueuedAlerts(), SystemDisks([Path("/")], lambda _: Space(100 * GIB, free))
        asyncio.run(MasterDiskAlert(disks, alerts, "n1").update())
        if alerts.queue.empty():
            return
        alert_type, text = alerts.queue.get_nowait()
        if text:
            create_alert(client_of(example), alert_type, text, about="n1")
        else:
            resolve_alert(client_of(example), alert_type, "n1")

    check_disk(9 * GIB)
    yield example
    check_disk(11 * GIB)
    yield example
    check_disk(20 * GIB)


def a_bad_store() -> Example:
    example = monitor_store(given(*a_pool(1)), StoreState(damage="a bit"))
    return monitor_store(example, StoreState(damage="too new", is_unsupported=True))


@scenario(catalog.LOG_STORE_DAMAGED, catalog.LOG_STORE_UNSUPPORTED)
def an_operator_replaces_a_store() -> Steps:
    example = a_bad_store()
    yield example
    monitor_store(example, StoreState())


@scenario(catalog.LOG_STORE_DAMAGED, catalog.LOG_STORE_UNSUPPORTED)
def the_machine_with_a_bad_store_leaves() -> Steps:
    example = a_bad_store()
    for name in ("n1", "n2"):
        yield example
        machines = {"uuid": {"name": name}}
        example.and_given(
            ev.FieldSet(object_class="pool", ref=POOL, field="machines", value=machines)
        )


def compare(example: Example, *names: str) -> Example:
    comparison = ClockComparison(offsets_s=dict.fromkeys(names, 600), is_disputed=len(names) > 1)
    return example.and_given(*decide_comparison(example.pool, context_of(example), comparison))


@scenario(catalog.POOL_CLOCK_SUSPECT)
def the_leaders_clock_is_corrected() -> Steps:
    example = compare(given(*a_pool(1)), "n2", "n3")
    yield example
    compare(example)


@scenario(catalog.HOST_CLOCK_SKEW)
def a_clock_is_corrected() -> Steps:
    example = compare(given(*a_pool(1)), "n2")
    yield example
    compare(example)


@scenario(catalog.POOL_CA_CERTIFICATE_EXPIRING, catalog.HOST_SERVER_CERTIFICATE_EXPIRING)
def the_certificates_are_renewed() -> Steps:
    def check(ca: str, server_days: int) -> Example:
        end_us = example.now_us + server_days * DAY_S * 10**6
        server = ServedCertificate(expires_at_us=end_us, warn_at_us=end_us - 30 * DAY_S * 10**6)
        me = MasterEntry(name="n1", address="", reads=1, certificate=server)
        registry = MasterRegistry(cast("Any", None), me)
        return run_job(
            example, lambda x: report_expiry(x, lambda: HostCa(certificate=ca), registry)
        )

    example, old = given(*a_pool(1)), authority().certificate
    expiry = x509.load_pem_x509_certificate(old.encode()).not_valid_after_utc
    example.after((expiry - now(example)).total_seconds() - DAY_S)
    yield check(old, 10)
    yield check(old, 10)
    check(old + a_certificate_valid_until(expiry + timedelta(days=3_650)), 300)


def a_certificate_valid_until(expiry: datetime) -> str:
    key, name = ed25519.Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=new")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, EPOCH, expiry)
    return builder.sign(key, None).public_bytes(Encoding.PEM).decode()


@scenario(catalog.UPDATE_AVAILABLE)
def all_hosts_are_updated() -> Steps:
    example = given(*a_pool(2))
    create_alert(client_of(example), catalog.UPDATE_AVAILABLE, "changes", about="0.3.0")
    for number in (1, 2):
        yield example
        report(example, inventory(number, software_version={"vmpool": "0.3.0"}), number)


# --- storage and networks


def report_paths(example: Example, *states: bool) -> Example:
    paths = tuple(LunPath(name=f"p{n}", is_up=is_up) for n, is_up in enumerate(states))
    return report(example, san_inventory(1, lun_paths={SR_UUID: paths}))


def a_lun_with_two_paths() -> Example:
    sr = an_sr(1, type="lvmoiscsi", shared=True, device_config=ISCSI)
    return report_paths(given(*a_san_pool(), *sr), True, True)


@scenario(catalog.MULTIPATH_PERIODIC_ALERT)
def all_paths_fail_and_return_one_by_one() -> Steps:
    example = a_lun_with_two_paths()
    yield report_paths(example, False, False)
    yield report_paths(example, True, False)
    report_paths(example, True, True)


@scenario(catalog.MULTIPATH_PERIODIC_ALERT)
def a_path_vanishes_and_returns() -> Steps:
    example = a_lun_with_two_paths()
    yield report_paths(example, True)
    report_paths(example, True, True)


@scenario(catalog.MULTIPATH_PERIODIC_ALERT)
def all_paths_vanish_and_return() -> Steps:
    example = a_lun_with_two_paths()
    yield report_paths(example, False, False)
    yield report_paths(example)
    report_paths(example, True, True)


@scenario(catalog.MULTIPATH_PERIODIC_ALERT)
def a_host_without_paths_is_disconnected() -> Steps:
    example = a_lun_with_two_paths()
    yield report_paths(example)
    example.and_given(*(sev.PbdDetached(pbd=x) for x in example.pool.pbds))


@scenario(catalog.PBD_PLUG_FAILED_ON_SERVER_START)
def a_host_connects_to_its_sr() -> Steps:
    example = report(given(*a_pool(2), *an_sr(1, shared=True)), inventory(2, is_first=True), 2)
    yield finish(example, "SR_BACKEND_FAILURE", "", "", "no answer", number=2)
    yield report(example, inventory(2, is_first=True), 2)
    finish(example, number=2)


def an_unplugged_heartbeat_sr() -> Example:
    chosen = ev.FieldSet(object_class="pool", ref=POOL, field="heartbeat_SR", value=SR)
    example = given(*a_pool(2), *an_sr(1, 2), chosen)
    for number in (1, 2):
        finish(call(example, "PBD.unplug", pbd_ref(number)), number=number)
        assert len(active_alerts(example, catalog.PBD_PLUG_FAILED_ON_SERVER_START.name)) == 1
    return example


@scenario(catalog.PBD_PLUG_FAILED_ON_SERVER_START)
def the_heartbeat_sr_is_plugged_again() -> Steps:
    example = an_unplugged_heartbeat_sr()
    for number in (1, 2):
        yield example
        finish(call(example, "PBD.plug", pbd_ref(number)), number=number)


@scenario(catalog.PBD_PLUG_FAILED_ON_SERVER_START)
def the_heartbeat_sr_is_forgotten() -> Steps:
    yield (example := an_unplugged_heartbeat_sr())
    call(example, "SR.forget", SR)


@scenario(catalog.PIF_PLUG_FAILED)
def a_host_connects_to_a_vlan() -> Steps:
    example = report(
        given(*a_pool(1)), inventory(networks=(HostNetwork(bridge="br0", device="eth0"),))
    )
    call(example, "network.create", {"name_label": "office"})
    call(example, "pool.create_VLAN", "eth0", [*example.pool.networks][-1], 5)
    yield finish(example, "PIF_CONFIGURATION_ERROR", "xapi0", "no VLANs")
    finish(call(example, "PIF.plug", [*example.pool.pifs][-1]))


def report_mtu(example: Example, number: int, mtu: int) -> Example:
    bridge = HostNetwork(bridge="br0", device="eth0", mtu=mtu)
    return report(example, inventory(number, networks=(bridge,)), number)


@scenario(catalog.NETWORK_MTU_MISMATCH)
def the_host_with_another_mtu_is_removed() -> Steps:
    example = report_mtu(given(*a_pool(2)), 1, 1500)
    yield report_mtu(example, 2, 9000)
    yield report_mtu(example, 2, 8000)
    call(example.when_lost(HOST_2).then_apply(), "host.destroy", HOST_2)


@scenario(catalog.HOST_DRIFT_UNREPAIRED)
def a_host_reports_the_end_of_its_drift() -> Steps:
    example = given(*a_pool(1), *running())
    decide = partial(decide_unrepaired, host=example.pool.hosts[HOST])
    yield run(example, partial(decide, texts={"tap": "one cause"}))
    yield run(example, partial(decide, texts={"tap": "another cause"}))
    run(example, partial(decide, texts={}))


def a_chain(length: int) -> Example:
    images = (an_image(str(n), str(n - 1) if n else "", size=0) for n in range(length))
    return a_disk(*images, sev.VdiRebased(vdi=VDI, parent=VdiRef(str(length - 1))))


def merge_all(example: Example) -> Example:
    while coalesce(example.after(DAY_S)).pool.in_flight(StorageOperationRecord):
        report_result(example)
    return example


@scenario(catalog.DISK_MERGE_FAILED)
def a_merge_gets_space() -> Steps:
    example = report_result(coalesce(a_chain(2)), "SR_FULL", str(GIB), "0")
    yield example
    merge_all(example)


@scenario(catalog.DISK_CHAIN_TOO_DEEP)
def a_deep_chain_is_merged() -> Steps:
    example = run(a_chain(ALERT_DEPTH), decide_deep_chains)
    yield example
    run(merge_all(example), decide_deep_chains)


@scenario(catalog.SR_OVERCOMMITTED)
def a_large_disk_is_deleted() -> Steps:
    disks = (vdi_created(ref, virtual_size=60 * GIB) for ref in (VDI, OTHER_VDI))
    example = run(given(*a_pool(1), *an_sr(1), *disks), decide_overcommit)
    yield example
    run(example.and_given(sev.VdiDestroyed(vdi=VDI)), decide_overcommit)


@scenario(catalog.SR_HOST_FENCED)
def a_fenced_host_gets_a_new_key() -> Steps:
    access: Any = {"host": HOST, "sr_uuid": SR_UUID}
    example = given(*a_pool(2), *an_sr(1, 2, type="lvmoiscsi"), aev.SrKeyIssued(**access, key=1))
    yield example.and_given(aev.SrKeyRevoked(**access))
    yield example.and_given(aev.SrHostFenced(**access))
    example.and_given(aev.SrKeyIssued(**access, key=2))


@scenario(catalog.SR_WITHOUT_RESERVATIONS)
def a_lun_gets_reservations() -> Steps:
    example = given(*a_pool(1), *an_sr(1, type="lvmoiscsi"))
    yield example.and_given(aev.SrKeyIssued(host=HOST, sr_uuid=SR_UUID))
    example.and_given(aev.SrKeyIssued(host=HOST, sr_uuid=SR_UUID, key=1))


@scenario(catalog.SR_SCAN_INCOMPLETE)
def unreadable_images_are_removed() -> Steps:
    def scan(*skipped: str) -> Example:
        found = with_changes(storage_observation(), skipped=skipped)
        return finish(call(example, "SR.scan", SR), storage=found)

    example = given(*a_pool(1), *an_sr(1))
    yield scan("a.qcow2", "b.qcow2")
    yield scan("a.qcow2")
    scan()


@scenario(catalog.RESTORE_NEEDS_DECISION)
def a_deleted_disk_is_deleted_again() -> Steps:
    pool = RewoundPool().back_up().destroy(VM).restore()
    yield pool.example
    pool.destroy(VM)


@scenario(catalog.SR_OLDER_COPY)
def an_older_copy_is_accepted() -> Steps:
    example = RewoundPool().example.and_given(
        SrRollbackDetected(sr=SR, rollback=SrRollback(host=HOST))
    )
    run_until_stable(example, decide_rollback_alerts)
    yield example
    run_until_stable(
        example.when_called("SR.accept_rollback", SR).then_apply(), decide_rollback_alerts
    )


# --- VMs and schedules


@scenario(catalog.CLEANUP_OVERDUE)
def two_cleanups_end() -> Steps:
    example = given(*a_pool(1), *running())
    cleanups = [
        Cleanup(kind=x, vm_uuid=VM_UUID) for x in (CleanupKind.SAVE_VTPM, CleanupKind.REVOKE_ACCESS)
    ]
    for cleanup in cleanups:
        report(example, CleanupChanged(cleanup=cleanup, is_overdue=True))
    for cleanup in cleanups:
        yield example
        report(example, CleanupChanged(cleanup=cleanup, is_overdue=False))


@scenario(catalog.CLEANUP_OVERDUE, catalog.VM_GUEST_AGENT_UNRESPONSIVE)
def a_frozen_guest_is_halted() -> Steps:
    example = given(*a_pool(1), *running(), VmGuestAgentUnresponsive(vm=VM))
    thaw = Cleanup(kind=CleanupKind.THAW, vm_uuid=VM_UUID)
    yield report(example, CleanupChanged(cleanup=thaw, is_overdue=True))
    report(example, inventory(1))


@scenario(catalog.VM_GUEST_AGENT_UNRESPONSIVE)
def a_guest_agent_flaps_beyond_the_rate_limit() -> Steps:
    example = given(*a_pool(1), *running())
    for _ in range(7):
        yield example.and_given(VmGuestAgentUnresponsive(vm=VM))
        example.and_given(VmGuestAgentResponsive(vm=VM))


@scenario(catalog.VM_NOT_RESPONDING)
def qemu_hangs_until_it_responds_or_is_gone() -> Steps:
    example, seen = given(*a_pool(1), *running()), domain_observation()
    for end in (inventory(1, seen), inventory(1)):
        for wait_s in (30, 0):  # A restarted libvirtd counts from zero.
            yield report(example, inventory(1, seen, monitor_waits_s={VM_UUID: wait_s}))
        report(example, end)


@scenario(catalog.VM_ASLEEP)
def a_guest_sleeps_until_it_wakes_or_is_halted() -> Steps:
    example, awake = given(*a_pool(1), *running()), domain_observation()
    asleep = inventory(1, replace(awake, is_asleep=True))
    for end in (inventory(1, awake), inventory(1)):
        yield report(example, asleep)
        report(example, end)


@scenario(catalog.VM_DISK_ERROR)
def a_guest_resumes_after_a_disk_error() -> Steps:
    paused = domain_observation(DomainState.PAUSED, disk_error="vda: no space left")
    example = report(given(*a_pool(1), *running()), domain_changed(DomainChange.PAUSED, paused))
    yield example
    report(example, domain_changed(DomainChange.RESUMED, domain_observation()))


def stall(example: Example, *mounts: str) -> Example:
    return report(example, StorageStalled(vm_uuid=VM_UUID, mounts=mounts))


@scenario(catalog.VM_STORAGE_STALLED)
def two_mounts_respond_again() -> Steps:
    example = given(*a_pool(1), *running())
    yield stall(example, "/a", "/b")
    yield stall(example, "/b")
    stall(example)


@scenario(catalog.VM_STORAGE_STALLED)
def a_stalled_vm_restarts_on_another_host() -> Steps:
    example = stall(given(*a_pool(2), HA, *running(**PROTECTED)), "/a")
    yield example
    finish_start(run(example.after(1_000).when_lost(HOST).then_apply(), decide_restarts))


@scenario(catalog.VM_FILESYSTEM_FULL)
def two_file_systems_get_space() -> Steps:
    def check(root: int, home: int) -> Example:
        usage = {VM: [Filesystem("/", root, 100), Filesystem("/home", home, 100)]}
        return run(example, partial(decide_filesystem_alerts, usage=usage))

    example = given(*a_pool(1), *running())
    yield check(99, 99)
    yield check(10, 99)
    check(10, 10)


@scenario(catalog.VM_DUPLICATE_ADDRESS)
def a_guest_gets_another_address() -> Steps:
    def has_address(vm: VmRef, address: str) -> Example:
        example.and_given(ev.VmGuestInfoReported(vm=vm, live=True, networks={"0/ipv4/0": address}))
        return run(example.after(60), decide_address_alerts)

    example = report_mtu(
        given(*a_pool(1), vm_created(), vm_created(OTHER_VM, OTHER_VM_UUID)), 1, 1500
    )
    (network,) = example.pool.networks
    for vm, mac in ((VM, "02:00:00:00:00:01"), (OTHER_VM, "02:00:00:00:00:02")):
        vif = {"device": "0", "network": network, "VM": vm, "MAC": mac, "other_config": {}}
        call(example, "VIF.create", vif).and_given(vm_started(vm, nics=(mac,)))
        has_address(vm, "192.0.2.7")
    yield example
    has_address(VM, "192.0.2.8")


@scenario(catalog.VM_READINESS_TIMEOUT)
def a_guest_agent_responds_late() -> Steps:
    app = vm_created(OTHER_VM, OTHER_VM_UUID, other_config={"needs": VM_UUID})
    example = given(*a_pool(1), *running(other_config={"ready-wait-s": "40"}), app)
    yield run(example.after(41), partial(decide_readiness, ready_vms=[]))
    example.and_given(ev.VmGuestInfoReported(vm=VM, live=True))


@scenario(catalog.VM_READINESS_TIMEOUT)
def a_port_opens_late() -> Steps:
    app = vm_created(OTHER_VM, OTHER_VM_UUID, other_config={"needs": VM_UUID})
    settings = {"ready-wait-s": "40", "ready-port": "5432"}
    example = given(*a_pool(1), *running(other_config=settings), app)
    for seconds in (41, HOUR_S):
        yield run(example.after(seconds), partial(decide_readiness, ready_vms=[]))
    probed = vms_awaiting_readiness(example.pool, context_of(example))
    run(example, partial(decide_readiness, ready_vms=probed))


@scenario(catalog.VM_RESIZE_POSTPONED)
def a_pending_size_is_withdrawn() -> Steps:
    example = call(given(*a_pool(1), *running()), "VM.resize", VM, 6 * GIB, 0)
    example.and_given(host_described(1, memory_total=4 * GIB))
    yield (
        call(example, "VM.hard_reboot", VM)
        .when_done(2, domain_observation(incarnation=2))
        .then_apply()
    )
    call(example, "VM.cancel_pending_changes", VM)


@scenario(catalog.VM_LIMITS_NOT_APPLIED)
def a_host_applies_limits_at_the_second_attempt() -> Steps:
    example = given(*a_pool(1), *running())
    run(example.and_given(request_limits(example.vm())), decide_limits)
    yield finish(example, "OPERATION_NOT_ALLOWED", "no policer")
    finish(run(example.after(60), decide_limits))


@scenario(catalog.TIME_ZONE_UNKNOWN)
def an_unknown_zone_is_no_longer_used() -> Steps:
    example = given(*a_pool(1), vm_created(other_config={"start-at": "02:30 Mars/Olympus"}))
    yield run(example, decide_unknown_zones)
    yield run(example, decide_unknown_zones)
    run(call(example, "VM.remove_from_other_config", VM, "start-at"), decide_unknown_zones)


@scenario(catalog.VMSS_WITHOUT_VMS)
def a_snapshot_schedule_gets_its_first_vm() -> Steps:
    hourly = {"name_label": "often", "type": "snapshot", "frequency": "hourly"}
    example = call(a_disk(hosts=1), "VMSS.create", hourly)
    yield run(example.after(HOUR_S), decide_snapshots)
    yield run(example.after(HOUR_S), decide_snapshots)
    call(example, "VM.set_snapshot_schedule", VM, *example.pool.snapshot_schedules)


def a_failed_snapshot() -> Example:
    hourly = {"name_label": "often", "type": "snapshot", "frequency": "hourly"}
    example = call(a_disk(hosts=1), "VMSS.create", hourly)
    call(example, "VM.set_snapshot_schedule", VM, *example.pool.snapshot_schedules)
    return run(finish(run(example.after(HOUR_S), decide_snapshots), "SR_FULL"), decide_snapshots)


@scenario(catalog.VMSS_SNAPSHOT_FAILED)
def the_next_snapshot_succeeds() -> Steps:
    example = a_failed_snapshot()
    yield example
    yield run(example.after(HOUR_S), decide_snapshots)
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    disks = storage_observation(*(disk_observation(x.uuid) for x in operation.new_disks))
    run(finish(example, storage=disks), decide_snapshots)


@scenario(catalog.VMSS_SNAPSHOT_FAILED)
def a_snapshot_schedule_is_disabled() -> Steps:
    example = a_failed_snapshot()
    yield example
    call(example, "VMSS.set_enabled", *example.pool.snapshot_schedules, False)


# --- replication and backups


@scenario(catalog.VM_FAILOVER_NEEDS_APPROVAL)
def an_operator_approves_a_failover() -> Steps:
    example = ordered(max_loss=600)
    go_on(example)
    example.after(DAY_S).when_lost(HOST).then_apply()
    example.and_given(ev.VmPowerStateReset(vm=VM, evidence="x"))
    yield run(example, lambda pool, context: decide_automatic_failover(pool, pool.vms[VM], context))
    call(example, "VM.fail_over", replicas_of(example.pool, example.vm())[0].ref)


@scenario(catalog.VM_DISK_LOST)
def the_loss_of_a_disk_is_accepted() -> Steps:
    example = run(a_disk(sev.SrForgotten(sr=SR)), decide_disk_loss_alerts)
    yield example
    run(call(example, "VM.accept_disk_loss", VM, ["0"]), decide_disk_loss_alerts)


@scenario(catalog.VM_MAC_DUPLICATED)
def a_guest_with_a_duplicate_address_stops() -> Steps:
    example, vif = vifs.plugged()
    twin = with_changes(example.pool.vifs[vif].config, VM=OTHER_VM)
    created = new_vif("twin", twin)
    example.and_given(vm_created(OTHER_VM, OTHER_VM_UUID), created, vm_started(OTHER_VM))
    yield run(example.and_given(nev.VifPlugged(vif=created.vif)), decide_duplicate_mac_alerts)
    run(example.and_given(nev.VifUnplugged(vif=created.vif)), decide_duplicate_mac_alerts)


def a_replicated_vm() -> Example:
    example = call(given(*a_pool(1), vm_created()), "VM.replicate_to_pool", VM, "attic", 900, [1])
    return report_replica(example)


def report_replica(example: Example) -> Example:
    return call(example, "VM.report_site_replica", VM, "", "", now(example), 4096, -1)


@scenario(catalog.VM_REPLICATION_OVERDUE)
def a_replica_catches_up() -> Steps:
    example = run(a_replicated_vm().after(DAY_S), decide_overdue_replicas)
    yield example
    run(report_replica(example), decide_overdue_replicas)


@scenario(catalog.SITE_CLOCK_SKEW)
def the_clocks_of_two_pools_agree_again() -> Steps:
    example = a_replicated_vm()
    for _ in range(2):
        _report_clock_skew(client_of(example), "attic", ClockSkew(timedelta(hours=1)))
        yield example
        _report_clock_skew(client_of(example), "attic", ClockSkew(timedelta()))


@scenario(catalog.SITE_CLOCK_SKEW)
def a_replication_fails_before_it_compares_the_clocks() -> Steps:
    def fail(_replicator: object) -> None:
        raise OperationError("no snapshot")

    example, anything = a_replicated_vm(), cast("Any", MagicMock(pool="attic", is_awaited=False))
    _report_clock_skew(client_of(example), "attic", ClockSkew(timedelta(hours=1)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(site, "lookup_site", anything)
        patch.setattr(site, "_open_client", lambda _: nullcontext())
        patch.setattr(SiteReplicator, "run", fail)
        with pytest.raises(OperationError):
            site._replicate(anything, client_of(example), anything)
    yield example
    _report_clock_skew(client_of(example), "attic", ClockSkew(timedelta()))


@scenario(catalog.SITE_REPLICAS_REFUSED)
def an_sr_with_replicas_fills_up_twice_a_day() -> Steps:
    def measure(used: int) -> Example:
        measured = sev.SrMeasured(sr=SR, physical_size=100 * GIB, physical_utilisation=used * GIB)
        return run(example.and_given(measured), decide_replica_retention, decide_resolved_alerts)

    default = ev.FieldSet(object_class="pool", ref=POOL, field="default_SR", value=SR)
    example = given(*a_pool(1), *an_sr(1), default)
    call(example, "VM.prepare_replica", VM_UUID, vm_record("db"), "home", False)
    example.and_given(vdi_created(), vbd_created(vm=VmRef(example.pool.uuids["VM", VM_UUID])))
    for _ in range(2):
        yield measure(95)
        measure(10)
    assert len(example.pool.alerts) == 1
    for _ in range(2):
        example.after(13 * HOUR_S)
        yield measure(95)
        measure(10)
    assert len(example.pool.alerts) == 2, "the alert is sent again after a day"


def retry(failure: AlertType, success: AlertType) -> Steps:
    """The backup engine fails for two VMs, and then succeeds for one after the other."""
    example = given(*a_pool(1), vm_created(), vm_created(OTHER_VM, OTHER_VM_UUID))
    batch = AlertingBatch(client_of(example), BackgroundProgress(), failure)
    for uuid in (VM_UUID, OTHER_VM_UUID):
        with batch.item("vm", uuid):
            raise OperationError("it failed")
    for uuid in (VM_UUID, OTHER_VM_UUID):
        yield example
        create_alert(client_of(example), success, "it succeeded", vm=uuid)


for _failure in (
    catalog.VM_SITE_FAILOVER_FAILED,
    catalog.VM_TEST_FAILOVER_FAILED,
    catalog.VM_BACKUP_FAILED,
    catalog.VM_BACKUP_BOOT_TEST_FAILED,
):
    scenario(_failure)(partial(retry, _failure, *_failure.resolved_by))


def back_up(example: Example, **details: str) -> Example:
    name = f"{now(example):{RESTORE_POINT_FORMAT}}"
    points = {name: "untested"}, "", {name: {"sequence": "1", **details}}
    return call(example, "VM_backup.introduce", VM_UUID, "vm", *points)


def a_backed_up_vm() -> Example:
    schedule = {"target": "/srv/backups", "time": "13:00"}
    example = call(given(*a_pool(1), vm_created()), "pool.set_backup_schedule", POOL, schedule)
    return run(back_up(example), decide_overdue_backups)


def check_backups(example: Example) -> Example:
    return run_job(run(example, decide_overdue_backups), run_backup_schedules)


@scenario(catalog.VM_BACKUP_FAILED, catalog.VM_BACKUP_OVERDUE)
def a_backup_schedule_succeeds_again() -> Steps:
    example = a_backed_up_vm()
    alert_schedule_failure(client_of(example), "", "no such share")
    yield check_backups(example.after(2 * DAY_S))
    check_backups(back_up(example.after(60)))


@scenario(catalog.VM_BACKUP_SCHEDULE_EMPTY, catalog.VM_BACKUP_UNSCHEDULED)
def a_vm_gets_the_tag_of_its_former_schedule() -> Steps:
    example = call(a_backed_up_vm(), "pool.set_backup_schedule", POOL, {"tags": "prod"})
    yield check_backups(example)
    check_backups(call(example, "VM.add_tags", VM, "prod/web"))


@scenario(catalog.VM_BACKUP_SCHEDULE_EMPTY)
def a_schedule_is_removed_after_its_only_vm() -> Steps:
    example = call(a_backed_up_vm(), "pool.set_backup_schedule", POOL, {"VMs": VM_UUID})
    assert not active_alerts(check_backups(example), catalog.VM_BACKUP_SCHEDULE_EMPTY.name)
    yield check_backups(example.and_given(ev.VmDestroyed(vm=VM)))
    call(example, "pool.set_backup_schedule", POOL, {})


def end_backup_tasks(example: Example) -> Example:
    return example.and_given(*(ev.TaskSucceeded(task=x) for x in [*example.pool.operations]))


def a_backup_run_outlasts_its_interval() -> Example:
    example = check_backups(a_backed_up_vm().after(DAY_S / 12))
    check_backups(example.after(DAY_S - 60))
    assert not active_alerts(example, catalog.VM_BACKUP_TOO_SLOW.name), "it only started late"
    return check_backups(example.after(120))


@scenario(catalog.VM_BACKUP_TOO_SLOW)
def a_backup_run_fits_its_interval_again() -> Steps:
    example = a_backup_run_outlasts_its_interval()
    (alert,) = (x for x in example.pool.alerts.values() if x.name == "VM_BACKUP_TOO_SLOW")
    assert "setting parallel-copies (now 8)," in alert.body
    yield example
    yield check_backups(end_backup_tasks(example))
    check_backups(end_backup_tasks(example.after(60)))


@scenario(catalog.VM_BACKUP_SCRUB_TOO_SLOW)
def the_rate_limit_of_scrubs_is_raised() -> Steps:
    example = check_backups(back_up(a_backed_up_vm(), stored=str(90 * 10**12)))
    assert not active_alerts(example, catalog.VM_BACKUP_SCRUB_TOO_SLOW.name)
    yield check_backups(back_up(example, stored=str(100 * 10**12)))
    (alert,) = (x for x in example.pool.alerts.values() if x.name == "VM_BACKUP_SCRUB_TOO_SLOW")
    assert "backup-scrub-mbit to at least 441." in alert.body
    check_backups(call(example, "pool.add_to_other_config", POOL, "backup-scrub-mbit", "441"))


@scenario(catalog.VM_BACKUP_TOO_SLOW, catalog.VM_BACKUP_SCRUB_TOO_SLOW)
def a_slow_backup_schedule_is_removed() -> Steps:
    example = check_backups(back_up(a_backup_run_outlasts_its_interval(), stored=str(10**15)))
    yield example
    call(end_backup_tasks(example), "pool.set_backup_schedule", POOL, {})


@scenario(catalog.VM_BACKUP_FAILED, catalog.VM_BACKUP_OVERDUE, catalog.VM_BACKUP_SCRUB_OVERDUE)
def a_backup_schedule_is_removed() -> Steps:
    example = a_backed_up_vm()
    alert_schedule_failure(client_of(example), "", "no such share")
    yield check_backups(example.after(40 * DAY_S))
    example.and_given(
        *(ev.TaskFailed(task=x, error_info=("x",)) for x in [*example.pool.operations])
    )
    run(call(example, "pool.set_backup_schedule", POOL, {}), decide_overdue_backups)


@scenario(catalog.VM_BACKUP_MANY_UNSCHEDULED)
def many_vms_return_to_their_schedule() -> Steps:
    example = a_backed_up_vm()
    example.and_given(
        *(vm_created(VmRef(derive_ref(f"{x}", "VM")), derive(f"{x}", "VM")) for x in range(60))
    )
    yield check_backups(
        call(check_backups(example), "pool.set_backup_schedule", POOL, {"tags": "x"})
    )
    check_backups(call(example, "pool.set_backup_schedule", POOL, {"tags": ""}))


def back_up_under(example: Example, schedule: str, *, fails: bool = False) -> Example:
    """Let the backup engine back up the VM under a schedule."""

    def engine(*_: Any, **__: Any) -> Any:
        if fails:
            raise OperationError("it failed")
        return SimpleNamespace(name="vm", vm=VM_UUID, excluded_names="", lost_names="")

    target: Any = SimpleNamespace(
        name="share", bytes_used=lambda _: 1, location_of=lambda _: "", read_lock=nullcontext
    )
    vms: Any = {VM: {"name_label": "vm", "uuid": VM_UUID}}
    client, progress = client_of(example), BackgroundProgress()
    batch = AlertingBatch(client, progress, catalog.VM_BACKUP_FAILED, about=schedule)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operations, "back_up", engine)
        operations.back_up_each(batch, target, vms, lambda _: None)
    return example


def a_vm_whose_offsite_backup_fails() -> Example:
    example = a_backed_up_vm()
    call(example, "pool.set_backup_schedule", POOL, {"target": "/srv/offsite"}, "offsite")
    return back_up_under(example, "offsite", fails=True)


@scenario(catalog.VM_BACKUP_FAILED)
def the_failed_one_of_two_schedules_succeeds() -> Steps:
    example = a_vm_whose_offsite_backup_fails()
    yield back_up_under(example.after(2 * DAY_S), "")
    back_up_under(example, "offsite")


@scenario(catalog.VM_BACKUP_FAILED)
def the_failed_one_of_two_schedules_is_removed() -> Steps:
    example = a_vm_whose_offsite_backup_fails()
    yield example
    call(example, "pool.set_backup_schedule", POOL, {}, "offsite")


@scenario(catalog.VM_BACKUP_OVERDUE)
def the_vm_with_the_overdue_backup_is_destroyed() -> Steps:
    example = check_backups(a_backed_up_vm().after(2 * DAY_S))
    yield example
    check_backups(call(example, "VM.destroy", VM))


@scenario(catalog.VM_BACKUP_SCRUB_OVERDUE)
def a_scrub_completes() -> Steps:
    example = check_backups(a_backed_up_vm().after(40 * DAY_S))
    yield example
    check_backups(call(example, "VM_backup.report_scrub", VM_UUID))


@scenario(catalog.VM_BACKUP_DAMAGED)
def a_damaged_backup_is_deleted() -> Steps:
    example = back_up(a_backed_up_vm(), damage="a bit")
    report_damage(client_of(example), VM_UUID, "vm", [])
    yield example.after(2 * DAY_S)
    PoolRecords(client_of(example), cast("Any", None), "")._report_cleared(VM_UUID, "vm")


@scenario(catalog.VM_BACKUP_DAMAGED)
def a_damaged_backup_outlives_its_vm() -> Steps:
    example = back_up(a_backed_up_vm(), damage="a bit")
    report_damage(client_of(example), VM_UUID, "vm", [])
    yield call(example.after(2 * DAY_S), "VM.destroy", VM)
    back_up(example)


# --- the tests


def with_restarted_leader(example: Example) -> Example:
    """Return a copy of the pool, as a leader has it that has started from a savepoint."""
    restarted = copy(example)
    restarted.pool, restarted.log = decode_pool(encode_pool(example.pool)), []
    return restarted.and_given(ev.MasterElected(term=99, master="next", address="next:443"))


def test_every_condition_has_a_scenario() -> None:
    conditions = {x.name for x in catalog.ALERT_TYPES.values() if x.kind is Kind.CONDITION}
    assert {alert_type.name for alert_type, _ in SCENARIOS} == conditions


@pytest.mark.parametrize(
    ("alert_type", "steps"),
    SCENARIOS,
    ids=lambda x: getattr(x, "__name__", None) or getattr(x, "name", "retry"),
)
def test_an_alert_is_active_as_long_as_its_condition_lasts(
    alert_type: AlertType, steps: Scenario
) -> None:
    examples = list[Example]()
    for example in steps():
        assert active_alerts(example, alert_type.name), f"at step {len(examples) + 1}"
        assert active_alerts(with_restarted_leader(example), alert_type.name)
        examples.append(example)
    assert active_alerts(examples[-1], alert_type.name) == []
    alerts = [x for x in examples[-1].pool.alerts.values() if x.name == alert_type.name]
    resolved = [x for x in alerts if x.status is AlertStatus.RESOLVED]
    assert resolved
    assert all(x.resolved_at != EPOCH for x in resolved)


def test_the_cli_shows_the_storage_that_a_vm_waits_for_until_the_alert_is_resolved() -> None:
    for steps, about in (
        (a_guest_resumes_after_a_disk_error(), "vda: no space left"),
        (two_mounts_respond_again(), "/a, /b"),
    ):
        example = next(steps)
        assert storage_errors(lookup.active_alerts(client_of(example))) == {VM_UUID: about}
        list(steps)
        run(example, decide_resolved_alerts)
        assert storage_errors(lookup.active_alerts(client_of(example))) == {}


def test_every_check_of_the_state_is_documented() -> None:
    assert [x.name for x in HAS_ENDED if not x.until] == []


def test_every_alert_is_declared_under_its_own_name_and_is_used() -> None:
    declared = {name: x for name, x in vars(catalog).items() if isinstance(x, AlertType)}
    assert declared == catalog.ALERT_TYPES
    root = Path(catalog.__file__).parents[2]
    paths = (x for package in ("pool_master", "vmpool") for x in (root / package).rglob("*.py"))
    source = "".join(x.read_text("utf-8") for x in paths if x.name != "resolution.py")
    assert {*declared} - {*re.findall(r"\bcatalog\.(\w+)", source)} == set()


@pytest.mark.parametrize("about", ["", "x", "1.x/all", VM_UUID, "1" * 5_000], ids=lambda x: x[:8])
def test_no_alert_of_a_client_breaks_the_resolution(about: str) -> None:
    example = a_failed_snapshot()
    objects = [(cls, uuid) for cls, uuid in example.pool.uuids if cls in CLASSES]
    for alert_type in HAS_ENDED:
        for cls, uuid in objects:
            call(example, "message.create", alert_type.name, 2, CLASSES[cls], uuid, "", about)
    active_alerts(example)
    assert decide_resolved_alerts(example.pool, context_of(example)) == []
