"""A shared cluster for tests that stop and restart its processes.

Each test receives a healthy cluster, and may leave behind dead processes, VMs and disabled hosts. A
cluster that does not recover indicates a bug: the test that waited for it fails with the cluster's
logs, and the next test gets a new cluster.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import XenAPI

from tests.e2e.cluster.checks import fabric
from tests.support.cluster import RunningCluster
from tests.support.pool import until


@pytest.fixture(scope="package")
def started_clusters() -> Iterator[list[RunningCluster]]:
    """A list that holds the shared cluster after the first test has started it."""
    started: list[RunningCluster] = []
    yield started
    for cluster in started:
        cluster.stop()


@pytest.fixture
def cluster(
    started_clusters: list[RunningCluster], tmp_path_factory: pytest.TempPathFactory
) -> RunningCluster:
    """Three nats-servers, three masters and three hosts, all healthy, with no VMs or HA."""
    is_new = not started_clusters
    if is_new:
        data = tmp_path_factory.mktemp("cluster") / "c"
        started_clusters.append(RunningCluster(data, masters=3, hosts=3))
    (shared,) = started_clusters
    try:
        if is_new:
            shared.start()
        else:
            heal(shared)
    except BaseException:
        started_clusters.clear()
        shared.stop()
        raise
    return shared


def heal(cluster: RunningCluster) -> None:
    """Restart dead processes, wait for the cluster to recover, and clean up the pool."""
    for name in cluster.host_uuids:
        fabric(cluster).revive_host(name)
    cluster.start_parts()
    until(lambda: cluster.current_replica_count() == 3, what="three servers have the event log")
    cluster.wait_for_hosts()
    until(
        lambda: cluster.call_with_retry(try_clean_up),
        what="the previous test's changes are cleaned up",
    )


def try_clean_up(xenapi: Any) -> bool:
    """Try once to disable HA, enable all hosts and destroy all VMs.

    Returns:
        Whether there were no VMs and all hosts were enabled before this attempt.
    """
    hosts = xenapi.host.get_all_records()
    exempt_flags = ("is_a_template", "is_control_domain")
    records = xenapi.VM.get_all_records()
    vms = [ref for ref, vm in records.items() if not any(vm[kind] for kind in exempt_flags)]
    undo = [
        (xenapi.pool.disable_ha,),
        *((xenapi.host.enable, host) for host in hosts),
        *((call, vm) for vm in vms for call in (xenapi.VM.hard_shutdown, xenapi.VM.destroy)),
    ]
    for call, *parameters in undo:
        # The call fails if HA is already off, the VM is already halted, or an operation of the
        # previous test is still running. The caller retries.
        with suppress(XenAPI.Failure):
            call(*parameters)
    return not vms and all(host["enabled"] for host in hosts.values())
