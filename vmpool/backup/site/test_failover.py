"""Test failover: boots a clone of a replica in an isolated network.

The test uses the same boot criteria as `vmpool backup verify`. The replica itself is not changed.
The clone is deleted afterwards, or by the next test if the process is killed.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from shared.alerts import catalog
from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from vmpool.backup.restore.verify import (
    BootCriteria,
    create_isolated_network,
    remove_job_objects,
    resolve_boot_criteria,
    wait_for_boot,
)
from vmpool.backup.site.replication import last_replica, replica_timestamp
from vmpool.client.alerts import create_alert
from vmpool.client.api import api, task_api
from vmpool.client.disks import SnapshotRecord, restore_tpm
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Notice, Progress


def boot_replica(
    client: PoolClient,
    progress: Progress,
    vm: str,
    criteria: BootCriteria,
    time_prefix: str = "",
) -> dict[str, str | int]:
    """Boot a clone of a VM's replica, raise an informational alert, and return the result.

    The clone runs in an isolated network, and is destroyed afterwards.

    Args:
        vm: The reference of the replica VM.
        time_prefix: A timestamp prefix that selects a replica, or "" for the latest.

    Returns:
        The VM's UUID (`vm`), the replica's timestamp (`snapshot_time`), the duration of the test
        (`seconds`), and the evidence of the boot (`evidence`).

    Raises:
        ClientError: The clone could not be started, or did not boot in time.
    """
    record = api(client).VM.get_record(vm)
    name = record["name_label"]
    pattern, ports = resolve_boot_criteria(record["other_config"], criteria.expected, criteria.port)
    replica, started_at = last_replica(client, vm, time_prefix), time.monotonic()
    timestamp = replica_timestamp(replica)
    job = OwningJob(JobPurpose.BOOT_TEST, record["uuid"])
    with _temporary_clone(client, progress, replica, f"{name} (test failover)", job) as clone:
        for vtpm in replica["VTPMs"]:
            restore_tpm(client, clone, api(client).VTPM.get_contents(vtpm))
        task_api(client, progress, f"Starting a replica of {name}").VM.start(clone, False, False)
        progress.notify(f"Waiting for the replica of {name} to boot")
        has_network = bool(api(client).VM.get_VIFs(clone))
        evidence = wait_for_boot(
            client, clone, pattern, ports if has_network else (), criteria.timeout_s
        )
        seconds = round(time.monotonic() - started_at)
    text = (
        f"The replica of {name} from {timestamp} has booted in this pool within {seconds} s: "
        f"{evidence}."
    )
    create_alert(client, catalog.VM_TEST_FAILOVER_PASSED, text, vm=record["uuid"])
    progress.notify(text, Notice.PASSED)
    return {
        "vm": record["uuid"],
        "snapshot_time": timestamp,
        "seconds": seconds,
        "evidence": evidence,
    }


@contextmanager
def _temporary_clone(
    client: PoolClient, progress: Progress, replica: SnapshotRecord, name: str, job: OwningJob
) -> Iterator[str]:
    """Clone a replica into an isolated network, yield its reference, and then destroy it.

    `replica` is the snapshot's record, and `name` the clone's name. The pool records the clone as
    belonging to `job`, whose leftovers from earlier runs are destroyed first.
    """
    remove_job_objects(client, job)
    try:
        progress_label = f"Cloning {replica['name_label']}"
        clone = task_api(client, progress, progress_label).VM.clone_replica(replica["ref"], name)
        api(client).VM.set_is_a_template(clone, False)
        vifs = api(client).VM.get_VIFs(clone)
        network = create_isolated_network(client, job) if vifs else ""
        for ref in vifs:
            vif = api(client).VIF.get_record(ref)
            api(client).VIF.destroy(ref)
            # In the isolated network, security groups would only block the probe.
            api(client).VIF.create({**vif, "network": network, "security_groups": []})
        yield clone
    finally:
        client.disconnect()
        remove_job_objects(client, job)
