"""A host's conditions divert the work that they affect, and no other work."""

from typing import Any, Final

import pytest

from pool_master.core.apply.host import CONDITIONS_SETTLE_DELAY
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha.planner import layout_of, max_failures
from pool_master.core.hosts.conditions import (
    DETAIL_LENGTH_MAX,
    OTHER_SUBJECTS_MAX,
    decide_conditions,
    dependencies_of,
)
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.ha_events import HostBootAccepted, HostUnresponsive
from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.reconciler.storage.scans import reassign_scans
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.capacity.placement import possible_hosts
from pool_master.core.rules.host_conditions import Usage, conditions_of, prefer_healthy
from pool_master.core.rules.networks.pifs import pif_ids
from pool_master.core.rules.networks.vifs import new_vif
from pool_master.core.rules.replica_queries import choose_replica_sr
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.pool import HostOperationRecord
from pool_master.shell.metrics.prometheus import ConditionCollector
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.protocol.machine import MachineIdentity
from shared.xenapi.refs import NULL_HOST, HostRef, NetworkRef, derive
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    OTHER_VM,
    POOL,
    VM,
    a_pool,
    condition_began,
    condition_ended,
    host_described,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, SR_UUID, VDI, a_disk, an_sr, record, vbd_created, vdi_created
from tests.unit.pool_master.core.balancing import affinity_moves as moves
from tests.unit.pool_master.core.ha.restarts import ENABLED, failed_there, guest, memory
from tests.unit.pool_master.core.maintenance import reboots as maintenance
from tests.unit.pool_master.core.protection.host_replication.steps import THERE, THIRD
from vmpool.cli.commands.host import condition_lines
from vmpool.client.output.views import host_rows
from vmpool.machine.doctor.pool_state import check_conditions

Kind = tuple[Dependency, Failure, str]
HUNG: Final[Kind] = Dependency.HYPERVISOR, Failure.HANGS, ""
NO_STORAGE: Final[Kind] = Dependency.STORAGE, Failure.FAILS, SR_UUID
NO_LINK: Final[Kind] = Dependency.NETWORK, Failure.FAILS, "br5"
SR_FULL: Final[Kind] = Dependency.STORAGE, Failure.FULL, SR_UUID
NO_FILTER: Final[Kind] = Dependency.FRAME_FILTER, Failure.FAILS, ""
NO_MEMORY: Final[Kind] = Dependency.MEMORY, Failure.FULL, ""
LOW: Final[Kind] = Dependency.SYSTEM_DISK, Failure.LOW, ""
BLOCKING: Final = (HUNG, NO_STORAGE)
DEGRADING: Final = (NO_LINK, NO_FILTER, SR_FULL, NO_MEMORY)
ALL_HOSTS: Final = (HOST, HOST_2, HOST_3)
NETWORK: Final = NetworkRef("OpaqueRef:office")
REFUSAL: Final = "VM_INCOMPATIBLE_WITH_THIS_HOST"
SETTLE_S: Final = CONDITIONS_SETTLE_DELAY.total_seconds()


def each(*kinds: Kind) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("kind", kinds, ids=lambda x: f"{x[0]}-{x[1]}")


def on(kind: Kind, *hosts: HostRef) -> list[ev.HostConditionBegan]:
    return [condition_began(host, *kind) for host in hosts]


def a_vm(*events: ev.Event, hosts: int = 3) -> Example:
    """Return a pool in which `VM` has a shared disk and a NIC, and `OTHER_VM` has neither."""
    config = NetworkConfig(name_label="office", bridge="br5")
    example = a_disk(nev.NetworkCreated(network=NETWORK, uuid="office", config=config), hosts=hosts)
    for host in [*example.pool.hosts]:
        pif, uuid = pif_ids(example.pool, host, "br5")
        example.and_given(
            nev.PifIntroduced(pif=pif, uuid=uuid, host=host, network=NETWORK, device="eth0")
        )
    vif = new_vif("vif", VifConfig(device="0", network=NETWORK, VM=VM, MAC="02:00:00:00:00:01"))
    return example.and_given(vif, *events)


def set_field(name: str, ref: str, field: str, value: Any) -> ev.FieldSet:
    return ev.FieldSet(object_class=name, ref=ref, field=field, value=value)


def a_protected_vm(*events: ev.Event, hosts: int = 3) -> Example:
    """Return `a_vm` with the VM running on the first host, and a plan for one failure."""
    example = a_vm(
        ENABLED,
        set_field("pool", POOL, "ha_host_failures_to_tolerate", 1),
        set_field("VM", VM, "ha_restart_priority", "restart"),
        set_field("VM", VM, "ha_always_run", value=True),
        vm_started(),
        hosts=hosts,
    )
    return reconcile(example.after(1_000)).and_given(*events)


def reconcile(example: Example) -> Example:
    run_until_stable(example, decide_restarts)
    return example


def busy_hosts(example: Example) -> list[HostRef]:
    return [x.host for x in example.pool.operations.values() if isinstance(x, HostOperationRecord)]


def start(example: Example) -> list[HostRef]:
    return busy_hosts(example.when_called("VM.start", VM, False, False).then_apply())


def refusal(example: Example, *call: Any) -> list[str]:
    error = example.when_called(*call).refusal
    return [] if error is None else error.description


def alert_names(example: Example) -> list[str]:
    return [x.name for x in active_alerts(example)]


# --- recording


def reported(example: Example, *kinds: Kind, detail: str = "") -> list[ev.Event]:
    found = [HostCondition(dependency=x, failure=y, subject=z, detail=detail) for x, y, z in kinds]
    events = decide_conditions(example.pool, HOST, found)
    example.record(events)
    return events


def test_only_changes_are_events() -> None:
    example = a_vm()
    assert reported(example, HUNG, NO_LINK) == [*on(HUNG, HOST), *on(NO_LINK, HOST)]
    assert reported(example, NO_LINK, HUNG, HUNG, detail="other") == []
    assert reported(example, NO_LINK) == [condition_ended(*on(HUNG, HOST))]


def test_an_outage_is_dated_from_its_beginning_and_not_from_a_warning() -> None:
    example, began = a_vm(), []
    for failure in (Failure.LOW, Failure.HANGS, Failure.FAILS):
        reported(example.after(10), (Dependency.STORAGE, failure, SR_UUID))
        began += [x.since_us for x in conditions_of(example.pool, HOST)]
    assert began[0] < began[1] == began[2]


def test_a_faulty_agent_cannot_store_arbitrary_conditions() -> None:
    example = a_vm()
    unknown = [(x, Failure.FAILS, "unknown") for x in (Dependency.STORAGE, Dependency.NETWORK)]
    derived = (
        (Dependency.HEARTBEAT, Failure.HANGS, ""),
        (Dependency.STORAGE, Failure.FENCED, SR_UUID),
    )
    assert reported(example, *unknown, *derived, (Dependency.MEMORY, Failure.LOW, "\x1b")) == []
    many = [(Dependency.MEMORY, Failure.LOW, str(n)) for n in range(10_000)]
    assert len(reported(example, *many, detail="\x1b\n\uffff" * 10_000)) == OTHER_SUBJECTS_MAX
    detail = conditions_of(example.pool, HOST)[0].detail
    assert detail.isprintable()
    assert len(detail) <= DETAIL_LENGTH_MAX
    assert alert_names(example) == ["HOST_RESOURCE_LOW"]


def test_a_failing_disk_raises_an_alert_with_its_srs_and_affects_no_vm() -> None:
    example = a_vm()
    kind = Dependency.DISK, Failure.FAILS, "disk sda with the serial number S1"
    reported(example, kind, detail=f"SRs on it: {SR_UUID}.")
    (alert,) = active_alerts(example)
    name = example.pool.srs[SR].name_label
    assert alert.name == "HOST_DISK_FAILING"
    assert f"the disk sda with the serial number S1 is failing (SRs on it: {name})" in alert.body
    assert prefer_healthy(example.pool, [*ALL_HOSTS], Usage([SR_UUID])) == [*ALL_HOSTS]
    known = dependencies_of(example.pool, HOST)
    assert (known.conditions, len(known.disk_conditions)) == ((), 1)


@pytest.mark.parametrize(
    "end",
    [
        ev.HostDeclaredDead(host=HOST, evidence="test"),
        HostBootAccepted(host=HOST, machine=MachineIdentity("new boot")),
    ],
    ids=["death", "reboot"],
)
def test_conditions_end_with_the_boot(end: ev.Event) -> None:
    example = a_vm(*on(HUNG, HOST), end)
    assert conditions_of(example.pool, HOST) == []
    assert "HOST_DEGRADED" not in alert_names(example)


# --- starts and migrations


@each(*BLOCKING, *DEGRADING, LOW)
@pytest.mark.parametrize("healthy", ALL_HOSTS, ids=["1", "2", "3"])
def test_a_vm_starts_on_the_healthy_host(kind: Kind, healthy: HostRef) -> None:
    assert start(a_vm(*on(kind, *(x for x in ALL_HOSTS if x != healthy)))) == [healthy]


@each(NO_STORAGE, NO_LINK, NO_FILTER, SR_FULL)
def test_a_vm_that_does_not_use_the_dependency_is_not_affected(kind: Kind) -> None:
    example = a_vm(*on(kind, HOST), set_field("VM", OTHER_VM, "affinity", HOST))
    assert busy_hosts(example.when_called("VM.start", OTHER_VM, False, False).then_apply()) == [
        HOST
    ]
    assert len(reasons_of(example.pool, OTHER_VM)) == 1


@each(*BLOCKING, *DEGRADING)
def test_a_named_host_is_refused_with_the_cause(kind: Kind) -> None:
    example = a_vm(*on(kind, HOST_2))
    (condition,) = record(example, "host", HOST_2)["conditions"].values()
    started = refusal(example, "VM.start_on", VM, HOST_2, False, False)
    assert started == refusal(example.and_given(vm_started()), "VM.pool_migrate", VM, HOST_2, {})
    assert started[:3] == [REFUSAL, VM, HOST_2]
    assert started[3].startswith(f"host-2 is degraded: {condition['text']}.")


def test_a_warning_refuses_nothing() -> None:
    example = a_vm(*on(LOW, HOST_2))
    assert possible_hosts(example.pool, example.vm()) == [*ALL_HOSTS]
    assert refusal(example.and_given(vm_started()), "VM.pool_migrate", VM, HOST_2, {}) == []


@each(*DEGRADING, LOW)
@pytest.mark.parametrize("hosts", [1, 3])
def test_a_shared_condition_does_not_block_a_start_that_can_succeed(kind: Kind, hosts: int) -> None:
    example = a_vm(*on(kind, *ALL_HOSTS[:hosts]), hosts=hosts)
    assert possible_hosts(example.pool, example.vm()) == [*ALL_HOSTS[:hosts]]


@each(*DEGRADING)
@pytest.mark.parametrize(
    "unavailable",
    [
        ev.HostDisabled(host=HOST),
        ev.HostDeclaredDead(host=HOST, evidence="test"),
        HostUnresponsive(host=HOST),
        host_described(1, memory_total=GIB // 64),
        condition_began(HOST),
    ],
    ids=["disabled", "dead", "unresponsive", "small", "hung"],
)
def test_a_degraded_host_is_the_last_resort(kind: Kind, unavailable: ev.Event) -> None:
    assert start(a_vm(*on(kind, HOST_2), unavailable, hosts=2)) == [HOST_2]


def test_a_shared_condition_does_not_hide_another_one() -> None:
    example = a_vm(*on(SR_FULL, *ALL_HOSTS), *on(NO_LINK, HOST, HOST_3))
    assert possible_hosts(example.pool, example.vm()) == [HOST_2]


def test_hosts_with_different_conditions_do_not_exclude_each_other() -> None:
    assert start(a_vm(*on(NO_MEMORY, HOST), *on(NO_LINK, HOST_2), hosts=2))


@each(*BLOCKING)
def test_a_start_that_cannot_succeed_is_refused_with_the_cause(kind: Kind) -> None:
    assert refusal(a_vm(*on(kind, *ALL_HOSTS)), "VM.start", VM, False, False)[0] == REFUSAL


@each(*DEGRADING)
def test_an_evacuation_does_not_degrade_a_vm_unless_it_is_degraded_already(kind: Kind) -> None:
    example = a_vm(vm_started(), *on(kind, HOST_2, HOST_3), ev.HostDisabled(host=HOST))
    assert plan_evacuation(example.pool, HOST).errors[VM].code == REFUSAL
    assert VM in plan_evacuation(example.and_given(*on(kind, HOST)).pool, HOST).destinations


@each(*BLOCKING, *DEGRADING, LOW)
@pytest.mark.parametrize(
    ("impaired", "chosen"), [(HOST_2, HOST_3), (HOST_3, HOST_2)], ids=["2", "3"]
)
def test_evacuation_plan_and_restart_agree(kind: Kind, impaired: HostRef, chosen: HostRef) -> None:
    example = a_protected_vm(*on(kind, impaired))
    assert plan_evacuation(example.pool, HOST).destinations == {VM: chosen}
    assert example.answer("pool.ha_compute_vm_failover_plan", [HOST], [])[VM]["host"] == chosen
    assert busy_hosts(reconcile(example.when_lost(HOST).then_apply())) == [chosen]


@each(*BLOCKING, *DEGRADING, LOW)
def test_an_affinity_move_waits_for_its_destination(kind: Kind) -> None:
    (began,) = on(kind, HOST_2)
    example = a_vm(set_field("VM", VM, "affinity", HOST_2), vm_started(), began)
    assert moves.look(example.after(moves.WAIT_S)) == {}
    assert moves.look(example.and_given(condition_ended(began))) == {VM: HOST_2}


@each(*BLOCKING, *DEGRADING, LOW)
def test_a_shared_condition_moves_and_stops_nothing(kind: Kind) -> None:
    example = a_protected_vm(*on(kind, *ALL_HOSTS)).after(moves.WAIT_S)
    assert moves.look(example) == {}
    assert busy_hosts(reconcile(example)) == []


@pytest.mark.parametrize("host", [HOST, HOST_2], ids=["destination", "source"])
def test_failback_waits(host: HostRef) -> None:
    example = a_vm(vm_started(), hosts=2).when_called("host.evacuate", HOST).then_apply()
    maintenance.look(example)
    maintenance.arrived(example)
    maintenance.look(example)
    maintenance.look(example.and_given(ev.HostEnabled(host=HOST), condition_began(host)))
    assert busy_hosts(example) == []
    maintenance.look(example.and_given(condition_ended(condition_began(host))))
    assert example.vm().scheduled_to_be_resident_on == HOST


# --- restarts and the failover plan


@each(*BLOCKING)
def test_a_restart_waits_without_attempts_and_resumes_on_the_first_host_to_recover(
    kind: Kind,
) -> None:
    for first in on(kind, HOST_2, HOST_3):
        example = a_protected_vm(*on(kind, HOST_2, HOST_3)).when_lost(HOST).then_apply()
        assert busy_hosts(reconcile(reconcile(example).after(3_600))) == []
        assert example.pool.restarts[VM].attempts == 0
        assert "host-2 is degraded" in reasons_of(example.pool, VM)[0].advice
        assert busy_hosts(reconcile(example.and_given(condition_ended(first)))) == [first.host]


def test_a_host_with_a_warning_is_tried_after_the_healthy_host_has_failed() -> None:
    example = reconcile(a_protected_vm(*on(LOW, HOST_2)).when_lost(HOST).then_apply())
    assert failed_there(example) == HOST_3
    assert busy_hosts(reconcile(example)) == [HOST_2]


@each(*BLOCKING)
def test_the_plan_does_not_count_on_a_host_that_cannot_start_the_vm(kind: Kind) -> None:
    (began,) = on(kind, HOST_2)
    example = reconcile(a_protected_vm(began, hosts=2).after(SETTLE_S))
    assert max_failures(layout_of(example.pool)) == 0
    assert "HA_POOL_OVERCOMMITTED" in alert_names(example)
    assert refusal(example, "VM.start_on", OTHER_VM, HOST, False, False) == []
    reconcile(example.and_given(condition_ended(began)).after(SETTLE_S))
    assert (example.pool.record.ha_plan_exists_for, alert_names(example)) == (1, [])


@each(*DEGRADING, LOW)
def test_milder_conditions_do_not_change_the_plan(kind: Kind) -> None:
    example = a_protected_vm()
    before = layout_of(example.pool)
    assert layout_of(example.and_given(*on(kind, HOST_2, HOST_3)).pool) == before


def test_an_outage_of_the_array_raises_one_alert_and_keeps_the_capacity_reserved() -> None:
    example = a_protected_vm()
    before, began = layout_of(example.pool), on(NO_STORAGE, HOST_3, HOST_2, HOST)
    for event in began:
        reconcile(example.after(5).and_given(event))
    reconcile(example.after(600))
    assert layout_of(example.pool) == before
    assert refusal(example, "VM.start", OTHER_VM, False, False) == []
    assert (
        "not accessible"
        in example.answer("pool.ha_compute_vm_failover_plan", [HOST], [])[VM]["reason"]
    )
    for event in reversed(began):
        reconcile(example.after(5).and_given(condition_ended(event)))
    reconcile(example.after(600))
    assert [x.name for x in example.pool.alerts.values() if x.priority < 5] == ["SR_INACCESSIBLE"]


def test_a_flapping_host_neither_hides_a_lost_plan_nor_floods_the_alerts() -> None:
    example = a_protected_vm(ev.HostDisabled(host=HOST_2), ev.HostDisabled(host=HOST_3))
    for event in [condition_began(HOST_2), condition_ended(condition_began(HOST_2))] * 10:
        alert_names(reconcile(example.after(10).and_given(event)))
    assert example.pool.record.ha_overcommitted
    assert [x.name for x in example.pool.alerts.values()].count("HOST_DEGRADED") == 5


def test_a_preference_leaves_no_protected_vm_without_memory() -> None:
    sizes = [host_described(2, memory_total=4 * GIB), host_described(3, memory_total=6 * GIB)]
    vms = [*guest("small", order=1, **memory(2)), *guest("big", order=2, **memory(4))]
    example = given(*a_pool(3), *sizes, ENABLED, *vms, *on(NO_MEMORY, HOST_2))
    assert busy_hosts(reconcile(example.when_lost(HOST).then_apply())) == [HOST_2]


# --- storage


@each(*BLOCKING, LOW)
@pytest.mark.parametrize("call", [("VDI.clone", VDI, {}), ("SR.scan", SR)], ids=lambda x: x[0])
def test_storage_work_goes_to_the_healthy_host(kind: Kind, call: tuple[Any, ...]) -> None:
    example = a_vm(*on(kind, HOST, HOST_3), *on(NO_LINK, HOST_2))
    assert busy_hosts(example.when_called(*call).then_apply()) == [HOST_2]


def test_a_stalled_scan_moves_to_another_host() -> None:
    example = a_vm(*on(LOW, HOST_2), hosts=2).when_called("SR.scan", SR).then_apply()
    run_until_stable(example.and_given(*on(NO_STORAGE, HOST)), reassign_scans)
    assert busy_hosts(example) == [HOST_2]


@pytest.mark.parametrize("failure", [Failure.HANGS, Failure.LOW])
def test_a_replica_goes_to_a_healthy_host(failure: Failure) -> None:
    srs = [*an_sr(1), *an_sr(2, sr=THERE), *an_sr(3, sr=THIRD)]
    for host, impaired, chosen in ((HOST_2, THERE, THIRD), (HOST_3, THIRD, THERE)):
        began = condition_began(host, Dependency.STORAGE, failure, derive(impaired, "SR"))
        example = given(*a_pool(3), *srs, vm_created(), vdi_created(), vbd_created(), began)
        assert choose_replica_sr(example.pool, example.vm(), NULL_HOST) == example.pool.srs[chosen]


# --- what operators see


def test_one_alert_lists_the_hosts_that_currently_lack_an_sr() -> None:
    example = a_vm(*on(NO_STORAGE, HOST, HOST_2))
    (alert,) = active_alerts(example)
    assert alert.body.startswith(
        "On host-2, the SR disks is not accessible. Also affected: host-1."
    )
    (alert,) = active_alerts(example.and_given(condition_ended(*on(NO_STORAGE, HOST_2))))
    assert ("host-1" in alert.body, "host-2" in alert.body) == (True, False)


def test_why_the_api_and_prometheus_show_a_condition() -> None:
    example = a_vm(vm_started(), *on(NO_STORAGE, HOST), HostUnresponsive(host=HOST_2))
    text = "the SR disks is not accessible"
    for ref in (HOST, VM, SR, POOL):
        assert f"On host-1, {text}" in [x.state for x in reasons_of(example.pool, ref)]
    assert record(example, "host", HOST)["conditions"] == {
        f"storage:{SR_UUID}": {
            "dependency": "storage",
            "subject": SR_UUID,
            "failure": "fails",
            "effect": "blocked",
            "text": text,
            "since": "20240420T12:00:00Z",
        }
    }
    (family,) = ConditionCollector(example.pool).collect()
    assert [
        (x.labels["host"], x.labels["dependency"], x.labels["effect"]) for x in family.samples
    ] == [
        ("host-1", "storage", "blocked"),
        ("host-2", "heartbeat", "delayed"),
    ]


def test_the_cli_and_doctor_show_faults_and_warnings() -> None:
    example = a_vm(*on(HUNG, HOST, HOST_2), *on(LOW, HOST_3))
    hosts = {str(ref): record(example, "host", ref) for ref in ALL_HOSTS}
    metrics = {host["metrics"]: {"live": True} for host in hosts.values()}
    rows = host_rows(hosts, metrics, {}, "")
    assert [row.state for row in rows] == ["degraded", "degraded", "live"]
    assert [line.plain for line in condition_lines(rows)] == [
        "On host-1, host-2, the hypervisor does not respond.",
        "On host-3, the system disk is almost full.",
    ]
    assert [finding.level for finding in check_conditions(hosts)] == ["error", "error"]


def test_clients_are_notified_when_the_text_of_a_condition_changes() -> None:
    example = a_vm(*on(NO_STORAGE, HOST), set_field("SR", SR, "name_label", "new"))
    assert example.pool.stamps[HOST].changed == example.pool.sequence


def test_a_vanished_bridge_is_probed_while_a_vm_needs_it_unless_it_was_unplugged() -> None:
    def probed(*events: ev.Event) -> list[str]:
        return [x.bridge for x in dependencies_of(a_vm(*events).pool, HOST).networks]

    pool = a_vm().pool
    (pif, uuid), (vif,) = pif_ids(pool, HOST, "br5"), pool.vifs
    vanished = nev.PifUnplugged(pif=pif)
    unplugged = nev.PifIntroduced(
        pif=pif, uuid=uuid, host=HOST, network=NETWORK, device="eth0", is_attached=False
    )

    assert "br5" in probed(vanished)
    for end in (unplugged, nev.PifForgotten(pif=pif), nev.VifDestroyed(vif=vif)):
        assert "br5" not in probed(vanished, end)
