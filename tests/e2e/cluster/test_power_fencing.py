"""Real masters and agents use a fence agent: to poll a host's power, and to cut it."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster.checks import create, cut_power
from tests.support.cli import vmpool_on
from tests.support.cluster import RunningCluster, running_cluster
from tests.support.fence_agent import write_fence_agent
from tests.support.pool import refusal, until

pytestmark = pytest.mark.nats

PASSWORD = "not for the log"


def with_fencing(cluster: RunningCluster) -> None:
    """Configure a fence agent for every host."""
    agent, devices = write_fence_agent(cluster.data), cluster.data / "fence.toml"
    tables = []
    for name, uuid in cluster.host_uuids.items():
        (outlet := cluster.data / f"{name}.outlet").write_text("on")
        tables.append(
            f'["{uuid}"]\nagent = "{agent}"\nstatus_file = "{outlet}"\npassword = "{PASSWORD}"\n'
        )
    devices.write_text("".join(tables))
    devices.chmod(0o600)
    config = cluster.config("master1")
    # A long fence_s keeps the timeout from winning the race against the agent on a busy machine.
    more = f"fence_file = {json.dumps(str(devices))}\nfence_s = 60.0\n"
    config.write_text(config.read_text() + more)


def events(cluster: RunningCluster, kind: str) -> list[dict[str, Any]]:
    found = cluster.call_with_retry(lambda x: x.event.get_log({"type": kind}))
    return [json.loads(each["detail"]) for each in found]


def start_vms(cluster: RunningCluster, *, timeout_s: int) -> tuple[list[str], dict[str, str]]:
    """Start a protected and an unprotected VM on host1, and return them and the hosts by name."""
    vms = [create(cluster, name) for name in ("protected", "unprotected")]
    hosts = cluster.call_with_retry(
        lambda x: {x.host.get_name_label(h): h for h in x.host.get_all()}
    )

    def protect(xenapi: Any) -> None:
        for vm in vms:
            xenapi.VM.start_on(vm, hosts["host1"], False, False)
        xenapi.VM.set_ha_restart_priority(vms[0], "restart")
        xenapi.pool.enable_ha([], {"timeout": str(timeout_s)})

    cluster.call_with_retry(protect)
    until(lambda: len(events(cluster, "FenceDeviceVerified")) == 2, what="devices are verified")
    return vms, hosts


def until_all_run_on(cluster: RunningCluster, vms: list[str], host: str) -> None:
    until(
        lambda: cluster.call_with_retry(lambda x: {*map(x.VM.get_resident_on, vms)}) == {host},
        what="the VMs run on the other host",
    )


def test_a_protected_vm_restarts_before_the_timeout_if_its_host_is_reported_off(
    tmp_path: Path,
) -> None:
    with running_cluster(tmp_path / "c", masters=1, hosts=2, prepare=with_fencing) as cluster:
        (protected, unprotected), hosts = start_vms(cluster, timeout_s=600)
        cut_power(cluster, "host1")
        (cluster.data / "host1.outlet").write_text("off")
        until_all_run_on(cluster, [protected], hosts["host2"])
        (lost,) = events(cluster, "HostDeclaredDead")
        assert lost["evidence"] == "fence_fake reports that its power is off"
        assert set((cluster.data / "host1.outlet.actions").read_text().split()) == {"status"}
        assert cluster.call_with_retry(lambda x: x.VM.get_power_state(unprotected)) == "Halted"
        assert cluster.call_with_retry(lambda x: x.host.get_enabled(hosts["host1"])) is True
        assert PASSWORD not in str(cluster.call_with_retry(lambda x: x.event.get_log({})))


def test_all_vms_restart_after_the_pool_has_cut_the_power_of_their_host(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "c", masters=1, hosts=2, prepare=with_fencing) as cluster:
        vms, hosts = start_vms(cluster, timeout_s=10)
        refused = cluster.call_with_retry(
            lambda x: refusal(x.host.declare_dead, hosts["host1"], "smoke")
        )
        assert refused[0] == "HOST_IS_LIVE"
        # The outlet stays on, as it does when a machine hangs.
        cut_power(cluster, "host1")
        until_all_run_on(cluster, vms, hosts["host2"])
        (lost,) = events(cluster, "HostDeclaredDead")
        # A poll that overlaps the power cut may be the first to see the result.
        assert lost["evidence"].startswith("fence_fake ")
        assert (cluster.data / "host1.outlet").read_text() == "off"
        vmpool_on(cluster, "host", "declare-dead", "host1", "--reason", "smoke", "--yes")
        assert cluster.call_with_retry(lambda x: x.host.get_enabled(hosts["host1"])) is False
