"""Losing a machine that is master, nats-server and host stops no guest on other hosts."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from shared.messaging.topics import Topics
from tests.e2e.cluster.checks import create
from tests.integration.nats.attacks import intruder
from tests.support.cluster import RunningCluster, running_cluster
from tests.support.pool import until
from vmpool.machine.config.machine_files import AUTHORITY_S

pytestmark = [pytest.mark.nats, pytest.mark.nightly]


async def server_of_leadership(cluster: RunningCluster) -> str:
    """The nats-server whose loss keeps every master from leading, until the others have elected another one."""
    async with intruder(cluster.nats_urls[0], cluster.nats_login("master1")) as client:
        info = await client.jsm().stream_info(f"KV_{Topics('pool').leader_bucket}")
    assert info.cluster is not None
    return str(info.cluster.leader)


def test_losing_the_machine_that_holds_all_leader_roles_stops_no_guest_elsewhere(
    tmp_path: Path,
) -> None:
    with running_cluster(tmp_path / "c") as cluster:
        hosts = cluster.call_with_retry(
            lambda x: {x.host.get_name_label(h): h for h in x.host.get_all()}
        )
        vms = {name: create(cluster, f"on {name}") for name in ("host2", "host3")}

        def start(xenapi: Any) -> None:
            for name, vm in vms.items():
                xenapi.VM.start_on(vm, hosts[name], False, False)

        cluster.call_with_retry(start)
        leader = cluster.wait_for_leader()
        for part in (asyncio.run(server_of_leadership(cluster)), leader, "host1"):
            cluster.parts[part].kill()
        until(lambda: cluster.leader() not in {"", leader}, what="another master leads")

        def is_abandoned() -> bool:
            metrics = cluster.call_with_retry(lambda x: x.host.get_metrics(hosts["host1"]))
            return not cluster.call_with_retry(lambda x: x.host_metrics.get_live(metrics))

        until(is_abandoned, what="the host is lost", timeout_s=3 * AUTHORITY_S)
        ended = cluster.call_with_retry(lambda x: x.event.get_log({"type": "VmHalted"}))
        assert ended == []
        states = cluster.call_with_retry(
            lambda x: [x.VM.get_power_state(vm) for vm in vms.values()]
        )
        assert states == ["Running", "Running"]
