"""The runbooks, followed as written on a cluster of real processes.

test_log_lost.py covers the loss of the event log.
"""

import asyncio
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import XenAPI

from bench.faults.stores import LogStores
from shared.process.background import in_background
from tests.e2e.cluster.checks import assert_one_history, create, guests, homes
from tests.e2e.cluster.lost_logs import starts, wipe_servers
from tests.support.cli import run_vmpool
from tests.support.cluster import RunningCluster, running_cluster
from tests.support.pool import LONG_TIMEOUTS, until

pytestmark = [pytest.mark.nats, pytest.mark.nightly]


def test_a_new_agent_takes_over_the_guests_of_the_old_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # given: timeouts that allow an agent to start even on a slow machine
    for name, value in LONG_TIMEOUTS.items():
        monkeypatch.setenv(name, value)
    with running_cluster(tmp_path / "c", masters=1, hosts=2) as cluster:
        vm, uuid = a_vm(cluster, "runs on")
        host = cluster.call_with_retry(lambda x: x.host.get_by_name_label("host1")[0])
        until(lambda: cluster.call_with_retry(lambda x: starts(x, vm, host)), what="the VM starts")
        started = cluster.call_with_retry(
            lambda x: x.VM_metrics.get_start_time(x.VM.get_metrics(vm))
        )
        # when
        assert cluster.parts["host1"].stop() == 0
        cluster.parts["host1"].start()
        # then: the new agent executes commands on the same guest
        cluster.call_with_retry(lambda x: x.VM.pause(vm))
        cluster.call_with_retry(lambda x: x.VM.unpause(vm))
        assert guests(cluster) == {uuid: 1}
        metrics = cluster.call_with_retry(lambda x: x.VM_metrics.get_record(x.VM.get_metrics(vm)))
        assert metrics["start_time"] == started


def test_a_pool_restored_from_a_backup_takes_over_the_running_guests(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "c", hosts=2) as cluster:
        host1, host2 = cluster.call_with_retry(
            lambda x: sorted(x.host.get_all(), key=x.host.get_hostname)
        )
        vms = {name: a_vm(cluster, name) for name in ("moves", "starts", "ends")}
        refs = {name: vm for name, (vm, _) in vms.items()}
        for name in ("moves", "ends"):
            cluster.call_with_retry(partial(starts, vm=refs[name], host=host1))
        # given: a backup, after which the pool keeps running until all masters and servers are lost
        assert_one_history(cluster)
        backup = tmp_path / "backup"
        config = cluster.config(cluster.wait_for_leader())
        run_vmpool(cluster.data, "pool", "backup", str(backup), "--config", str(config))
        cluster.call_with_retry(lambda x: x.VM.pool_migrate(refs["moves"], host2, {}))
        cluster.call_with_retry(partial(starts, vm=refs["starts"], host=host2))
        cluster.call_with_retry(lambda x: x.VM.hard_shutdown(refs["ends"]))
        _, unknown = a_vm(cluster, "unknown to the backup")
        cluster.call_with_retry(lambda x: starts(x, x.VM.get_by_uuid(unknown), host1))
        was = homes(cluster)
        for name in cluster.addresses:
            cluster.parts[name].kill()
            for copy in cluster.state(name).glob("log.sqlite*"):
                copy.unlink()
        wipe_servers(cluster)
        # when: the runbook is followed on any master, whether it was a standby or the leader
        config = cluster.config("master2")
        restore = ("pool", "restore", str(backup), "--config", str(config))
        assert "--yes" in run_vmpool(cluster.data, *restore, "--json", code=1).stderr
        run_vmpool(cluster.data, *restore, "--yes")
        cluster.parts["master2"].start()
        # then: a VM that is Halted in the backup can never be started a second time
        start_again = partial(start_anywhere, vm=refs["starts"])

        def is_over() -> bool:
            with pytest.raises(XenAPI.Failure):
                cluster.call_with_retry(start_again, timeout_s=0)
            return not awaited_hosts(cluster)

        until(is_over, what="the hosts have reported")
        told = {
            name: cluster.call_with_retry(partial(residence, vm=vm)) for name, vm in refs.items()
        }
        nowhere = ("Halted", "OpaqueRef:NULL")
        assert told == {"moves": ("Running", host2), "starts": ("Running", host2), "ends": nowhere}
        assert homes(cluster) == was
        # The hosts execute commands, and do not touch the guest that is missing from the backup.
        for name in ("moves", "starts"):
            cluster.call_with_retry(partial(pause, vm=refs[name]))
        cluster.call_with_retry(partial(starts, vm=refs["ends"], host=host1))
        assert guests(cluster)[unknown] == 1
        assert_one_history(cluster)


def start_anywhere(xenapi: Any, vm: str) -> None:
    xenapi.VM.start(vm, False, False)


def pause(xenapi: Any, vm: str) -> None:
    xenapi.VM.pause(vm)


def awaited_hosts(cluster: RunningCluster) -> list[str]:
    (record,) = cluster.call_with_retry(lambda x: x.pool.get_all_records()).values()
    return list(record["unconfirmed_hosts"])


def residence(xenapi: Any, vm: str) -> tuple[str, str]:
    return xenapi.VM.get_power_state(vm), xenapi.VM.get_resident_on(vm)


def a_vm(cluster: RunningCluster, name: str) -> tuple[str, str]:
    vm = create(cluster, name)
    return vm, cluster.call_with_retry(lambda x: x.VM.get_uuid(vm))


def test_two_damaged_stores_of_three_are_repaired_while_the_pool_works(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "c", hosts=1) as cluster:
        for number in range(20):
            create(cluster, f"before {number}")
        with kept_stores(cluster) as stores:
            # given: two damaged log stores, which the pool reports
            for server in ("nats1", "nats2"):
                stores.damage(server, "bit")
            until(
                lambda: cluster.call_with_retry(says_two),
                what="the pool reports why it does not repair the stores",
            )
            # when: the steps of the runbook are followed
            for server in ("nats1", "nats2"):
                stores.run_locked(stores.stop, server)
                if server == "nats2":
                    shutil.rmtree(cluster.state(server) / "jetstream")
                stores.run_locked(stores.start, server)
            until(stores.are_intact, what="all log stores are intact")
        create(cluster, "after")
        assert_one_history(cluster)


def says_two(xenapi: Any) -> bool:
    records = xenapi.message.get_all_records().values()
    return any(
        each["name"] == "LOG_STORE_DAMAGED" and "is damaged, too" in each["body"]
        for each in records
    )


@contextmanager
def kept_stores(cluster: RunningCluster) -> Iterator[LogStores]:
    """Look after the cluster's stores, as `vmpool-machine` does, for the block."""
    stores, is_over = LogStores(cluster, set(), threading.Lock(), "two"), threading.Event()

    async def keep() -> None:
        async with in_background(stores.monitor):
            await asyncio.to_thread(is_over.wait)

    keeping = threading.Thread(target=lambda: asyncio.run(keep()))
    keeping.start()
    try:
        yield stores
    finally:
        is_over.set()
        keeping.join()
