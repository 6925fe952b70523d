"""Host evacuation and host failure with real processes, also across leader changes.

Each guest must continue on exactly one other host. Guest locations are read from the hypervisors.
"""

from typing import Any, Final

import pytest
import XenAPI

from shared.settings.ha_timeout import TIMEOUT_KEY, TIMEOUT_S_MIN
from tests.e2e.cluster.checks import create, cut_power, homes
from tests.e2e.sdk.life_cycle import DEAF
from tests.support.cluster import RunningCluster, are_hosts_live
from tests.support.pool import until
from tests.support.vms import vm_record

pytestmark = pytest.mark.nats

NULL: Final = "OpaqueRef:NULL"
VMS: Final = 6


def started(cluster: RunningCluster, count: int = VMS, *, is_protected: bool = False) -> list[str]:
    """Start VMs on host1; return their uuids."""

    def make(xenapi: Any) -> list[str]:
        host = xenapi.host.get_by_uuid(cluster.host_uuids["host1"])
        vms = [xenapi.VM.create(vm_record(f"vm{number}")) for number in range(count)]
        for vm in vms:
            if is_protected:
                xenapi.VM.set_ha_restart_priority(vm, "restart")
            xenapi.VM.start_on(vm, host, False, False)
        if is_protected:
            xenapi.pool.enable_ha([], {TIMEOUT_KEY: str(TIMEOUT_S_MIN)})
        return [xenapi.VM.get_uuid(vm) for vm in vms]

    uuids: list[str] = cluster.call_with_retry(make)
    return uuids


def start_blocked_vm(cluster: RunningCluster) -> tuple[str, str]:
    """Start another VM on host1, and return its UUID and the task of its pending shutdown.

    The VM cannot migrate until that shutdown is cancelled. The host therefore stays occupied,
    however fast the other VMs migrate and however slowly the test polls.
    """

    def make(xenapi: Any) -> tuple[str, str]:
        host = xenapi.host.get_by_uuid(cluster.host_uuids["host1"])
        vm = xenapi.VM.create(vm_record("kept back", platform=DEAF))
        xenapi.VM.start_on(vm, host, False, False)
        return xenapi.VM.get_uuid(vm), xenapi.Async.VM.clean_shutdown(vm)

    made: tuple[str, str] = cluster.call_with_retry(make)
    return made


def have_left(cluster: RunningCluster, uuids: list[str]) -> bool:
    """Return whether each of the VMs runs on exactly one host, which is not host1."""
    where = homes(cluster)
    return all(len(where.get(uuid, [])) == 1 and "host1" not in where[uuid] for uuid in uuids)


# --- emptied


def test_a_new_leader_continues_where_the_old_one_was_killed(cluster: RunningCluster) -> None:
    last, shutdown = start_blocked_vm(cluster)
    uuids = [*started(cluster), last]
    host = cluster.call_with_retry(lambda x: x.host.get_by_uuid(cluster.host_uuids["host1"]))
    leader = cluster.wait_for_leader()
    task = cluster.call_with_retry(lambda x: x.Async.host.evacuate(host, NULL, 1))
    until(
        lambda: any("host1" not in x for x in homes(cluster).values()), what="a VM has left host1"
    )
    cluster.parts[leader].kill()
    assert not have_left(cluster, uuids)
    cluster.call_with_retry(lambda x: x.task.cancel(shutdown))
    until(
        lambda: cluster.call_with_retry(lambda x: x.task.get_status(task)) == "success",
        what="the evacuation is done",
    )
    assert have_left(cluster, uuids)
    assert not cluster.call_with_retry(lambda x: x.host.get_enabled(host))
    progress = cluster.call_with_retry(lambda x: x.task.get_progress(task))
    assert progress == 1.0


def test_cancelling_stops_only_operations_that_have_not_started(cluster: RunningCluster) -> None:
    last, _ = start_blocked_vm(cluster)
    uuids = [*started(cluster), last]
    host = cluster.call_with_retry(lambda x: x.host.get_by_uuid(cluster.host_uuids["host1"]))
    task = cluster.call_with_retry(lambda x: x.Async.host.evacuate(host, NULL, 1))
    until(
        lambda: cluster.call_with_retry(lambda x: x.task.get_progress(task)) > 0,
        what="the evacuation has made progress",
    )
    cluster.call_with_retry(lambda x: x.task.cancel(task))
    until(
        lambda: cluster.call_with_retry(lambda x: x.task.get_status(task)) == "cancelled",
        what="the task is cancelled",
    )
    resident = cluster.call_with_retry(
        lambda x: [*map(x.VM.get_uuid, x.host.get_resident_VMs(host))]
    )
    assert 0 < len(resident) < len(uuids)
    where = homes(cluster)
    assert {uuid for uuid in uuids if where[uuid] == ["host1"]} == set(resident)
    late = create(cluster, "late")
    with pytest.raises(XenAPI.Failure, match="HOST_DISABLED"):
        cluster.call_with_retry(lambda x: x.VM.start_on(late, host, False, False))


# --- dead


def test_protected_vms_run_elsewhere_and_a_host_that_returns_keeps_no_copy(
    cluster: RunningCluster,
) -> None:
    uuids = started(cluster, 3, is_protected=True)
    # While the agent is frozen, its guests keep running until the watchdog kills them.
    with cluster.parts["host1"].frozen():
        until(
            lambda: have_left(cluster, uuids),
            what="all protected VMs run elsewhere alone",
        )
        until(lambda: cluster.call_with_retry(all_run), what="the pool reports all VMs as running")
    until(lambda: cluster.call_with_retry(are_hosts_live), what="the host has come back")
    # The host executes commands in order. Once it has started this VM, it is certain that it has
    # restarted no other.
    started(cluster, 1)
    assert have_left(cluster, uuids)


def all_run(xenapi: Any) -> bool:
    vms = xenapi.VM.get_all_records().values()
    return all(vm["power_state"] == "Running" or vm["is_a_template"] for vm in vms)


def test_a_new_leader_restarts_the_vms_if_the_old_one_dies_with_the_host(
    cluster: RunningCluster,
) -> None:
    uuids = started(cluster, 3, is_protected=True)
    cluster.parts[cluster.wait_for_leader()].kill()
    cut_power(cluster, "host1")
    until(
        lambda: have_left(cluster, uuids),
        what="all protected VMs run again",
    )
