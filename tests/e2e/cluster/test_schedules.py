"""Scheduled snapshots and starts run exactly once across a leader change.

The tests use real processes and the XenAPI SDK.
"""

import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from host_agent.shell.simulated.open_ports import CLOSED_PORT
from shared.xenapi.refs import NULL
from tests.e2e.cluster.checks import assert_one_history, create
from tests.e2e.sdk.devices import vif
from tests.support.cli import vmpool_on
from tests.support.cluster import RunningCluster
from tests.support.pool import until

pytestmark = pytest.mark.nats


def replace_leader(cluster: RunningCluster) -> None:
    first = cluster.wait_for_leader()
    cluster.parts[first].kill()
    cluster.wait_for_leader()
    cluster.parts[first].start()
    until(lambda: first in cluster.standbys(), what="the old leader follows")


@pytest.mark.nightly
def test_a_schedule_runs_once_if_the_leader_dies_when_it_is_due(cluster: RunningCluster) -> None:
    vm = create(cluster, "timed")
    due = (datetime.now(UTC) + timedelta(seconds=75)).replace(second=0, microsecond=0)
    record = {
        "name_label": "hourly",
        "name_description": "",
        "enabled": True,
        "type": "snapshot",
        "retained_snapshots": "2",
        "frequency": "hourly",
        "schedule": {"min": str(due.minute)},
    }
    with cluster.session() as xenapi:
        vmss = xenapi.VMSS.create(record)
        xenapi.VM.set_snapshot_schedule(vm, vmss)
        xenapi.VM.add_to_other_config(vm, "start-at", f"{due:%H:%M}")
    until(
        lambda: time.time() > due.timestamp() - 1,
        what="the scheduled time is less than a second away",
        timeout_s=90,
    )
    replace_leader(cluster)

    def state(xenapi: Any) -> tuple[str, int]:
        return xenapi.VM.get_power_state(vm), len(xenapi.VM.get_snapshots(vm))

    until(
        lambda: cluster.call_with_retry(state) == ("Running", 1),
        what="the next leader has started the VM and taken the snapshot",
    )
    cluster.call_with_retry(lambda x: x.VM.hard_shutdown(vm))
    replace_leader(cluster)
    with cluster.session() as xenapi:
        (first,) = xenapi.VM.get_snapshots(vm)
        assert xenapi.VM.get_is_vmss_snapshot(first)
        # By the end of these runs, this leader has checked every scheduled time more than once.
        assert xenapi.VMSS.snapshot_now(vmss) == ""
        assert state(xenapi) == ("Halted", 2)
        xenapi.VMSS.snapshot_now(vmss)
        assert state(xenapi) == ("Halted", 2)
        assert first not in xenapi.VM.get_snapshots(vm)
        for snapshot in xenapi.VM.get_snapshots(vm):
            xenapi.VM.destroy(snapshot)
        xenapi.VM.set_snapshot_schedule(vm, NULL)
        xenapi.VMSS.destroy(vmss)
    assert_one_history(cluster)


def test_a_vm_waits_for_the_port_of_its_dependency_across_a_leader_change(
    cluster: RunningCluster,
) -> None:
    app, db = create(cluster, "app"), create(cluster, "db")
    with cluster.session() as xenapi:
        xenapi.VM.add_to_platform(db, CLOSED_PORT, "5432")
        network = xenapi.PIF.get_network(xenapi.PIF.get_all()[0])
        xenapi.VIF.create(vif("0", network, db))
    vmpool_on(cluster, "vm", "set", "app", "--needs", "db")
    vmpool_on(cluster, "vm", "set", "db", "ready-port=5432")
    due = f"{datetime.now(UTC) + timedelta(seconds=10):%H:%M:%S}"
    cluster.call_with_retry(
        lambda x: [x.VM.add_to_other_config(y, "start-at", due) for y in (app, db)]
    )

    def states(xenapi: Any) -> list[str]:
        return [xenapi.VM.get_power_state(vm) for vm in (db, app)]

    until(lambda: cluster.call_with_retry(states)[0] == "Running", what="db runs")
    replace_leader(cluster)
    assert cluster.call_with_retry(states) == ["Running", "Halted"]
    vmpool_on(cluster, "vm", "set", "db", "ready-port=22")
    until(lambda: cluster.call_with_retry(states)[1] == "Running", what="app runs")
