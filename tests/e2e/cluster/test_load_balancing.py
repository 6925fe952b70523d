"""An overload is relieved once, although the pool's processes are killed while it lasts.

The pool runs in real time, so the test takes about 25 minutes.
"""

import time
from typing import Any, Final

import pytest

from tests.support.cluster import RunningCluster
from tests.support.pool import until
from tests.support.vms import vm_record

pytestmark = [pytest.mark.nats, pytest.mark.nightly, pytest.mark.timeout(3_600)]

KILL_INTERVAL_S: Final = 180.0
MOVE_TIMEOUT_S: Final = 1_500.0
# The number of fully used VCPUs of each VM. A host has 16 CPUs.
VCPUS: Final = {"web": 6, "db": 9}


def start_busy_vm(xenapi: Any, name: str, host: str) -> str:
    size = dict.fromkeys(("VCPUs_max", "VCPUs_at_startup"), str(VCPUS[name]))
    vm = xenapi.VM.create(vm_record(name, platform={"vmpool-is-busy": "1"}, **size))
    xenapi.VM.start_on(vm, host, False, False)
    xenapi.VM.add_to_other_config(vm, "balance", "on")
    return str(vm)


def alert_names(xenapi: Any) -> list[str]:
    return [alert["name"] for alert in xenapi.message.get_all_records().values()]


def test_one_vm_moves_although_the_leader_a_nats_server_and_the_agent_are_killed(
    cluster: RunningCluster,
) -> None:
    with cluster.session() as xenapi:
        (pool,) = xenapi.pool.get_all()
        source = xenapi.host.get_by_uuid(cluster.host_uuids["host1"])
        xenapi.pool.add_to_other_config(pool, "balance", "auto")
        vms = [start_busy_vm(xenapi, name, source) for name in VCPUS]
        migrations = alert_names(xenapi).count("VM_MIGRATED")

    for part in (cluster.wait_for_leader(), "nats2", "host1"):
        time.sleep(KILL_INTERVAL_S)
        cluster.parts[part].kill()
        cluster.start_parts()

    def moved(xenapi: Any) -> list[str]:
        time.sleep(1.0)
        return [vm for vm in vms if xenapi.VM.get_resident_on(vm) != source]

    until(lambda: cluster.call_with_retry(moved), what="a VM has moved", timeout_s=MOVE_TIMEOUT_S)
    cluster.parts[cluster.wait_for_leader()].kill()
    cluster.start_parts()
    time.sleep(2 * KILL_INTERVAL_S)
    with cluster.session() as xenapi:
        assert len(moved(xenapi)) == 1
        assert {xenapi.VM.get_power_state(vm) for vm in vms} == {"Running"}
        assert alert_names(xenapi).count("VM_MIGRATED") == migrations + 1
        xenapi.pool.remove_from_other_config(pool, "balance")
