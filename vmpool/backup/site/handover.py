"""Switchover and failback: hands a VM over to the pool that has its replicas.

In a switchover, the other pool needs the VM's final state, and must be sure that the VM no longer
runs here. After an unplanned failover, the other pool already runs the VM, and this pool's diverged
VM must become a replica before a failback is possible.

The other pool only requests the hand-over (`VM.switch_over`), and this pool executes it
(docs/design/backups.md#a-recovery-site):

1. Block all starts of the VM.
2. For a switchover, replicate once while the VM is still running, shut it down, and send the
   remaining changes. If the other pool already runs the VM, take a snapshot instead.
3. Revert the VM to the last state that both pools have, and turn it into a replica.

Safety:
- The VM is shut down only while the other pool is still waiting for it.
- Its data is in a complete replica there, or in a snapshot here, before it is reverted (I28).
- The other pool's switchover waits until the VM here is a replica, which cannot be started. This
  prevents split brain.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from shared.schedules.time_zones import format_time
from shared.xenapi.enums import SnapshotState
from shared.xenapi.start_blocks import (
    StartBlock,
    decode_start_block,
    handover_block_reason,
)
from vmpool.backup.errors import SiteError
from vmpool.backup.site.clocks import format_iso, pool_time
from vmpool.backup.site.replication import SiteReplicator, ensure_replica_vm, replicas_of
from vmpool.backup.transfer.snapshots import working_snapshot_of
from vmpool.client.api import api, task_api
from vmpool.client.disks import destroy_with_disks, snapshots_of
from vmpool.client.errors import ClientError

START_OPERATIONS: Final = ("start", "start_on")


def hand_over(replicator: SiteReplicator, *, has_failed_over: bool) -> None:
    """Hand a VM over to the remote pool, and turn the local VM into a replica.

    The local VM is reverted to the last state that both pools have. With `has_failed_over`, the
    remote pool already runs the VM. The local VM must then be halted, and its state is saved as a
    snapshot instead of being sent. Starts of the local VM are blocked first. In a switchover, a
    running VM is replicated and shut down cleanly, and its remaining changes are then sent.

    Raises:
        ClientError: The hand-over failed. A VM that was shut down remains halted.
    """
    local, vm, progress = replicator.local, replicator.vm, replicator.progress
    name = api(local).VM.get_name_label(vm)
    with _block_starts(replicator):
        if has_failed_over:
            _snapshot_diverged_vm(replicator, name)
        else:
            if api(local).VM.get_power_state(vm) != "Halted":
                # Replicate while the VM is running, so that the downtime covers only the last
                # changes.
                replicator.run()
                assert_handover_requested(replicator)
                progress_label = f"Shutting down {name}"
                task_api(local, progress, progress_label).VM.clean_shutdown(vm)
            replicator.run_final()
        replicator.mark_base_as_replica()
        if common := replicas_of(local, vm):
            progress_label = f"Reverting to {common[0]['name_label']}"
            task_api(local, progress, progress_label).VM.revert(common[0]["ref"])
        ensure_replica_vm(
            local, api(local).VM.get_record(vm), replicator.remote_name, takes_over=True
        )


def assert_handover_requested(replicator: SiteReplicator) -> None:
    """Check that the remote pool's request for a hand-over has not expired.

    Raises:
        SiteError: The request has expired.
    """
    policy = api(replicator.local).VM.get_site_replication(replicator.vm)
    if policy.get("handover_until", "") < format_iso(pool_time(replicator.local)):
        raise SiteError(
            f"pool {replicator.remote_name} is no longer waiting for the VM, so the switchover was "
            "cancelled"
        )


@contextmanager
def _block_starts(replicator: SiteReplicator) -> Iterator[None]:
    """Add `start` and `start_on` to the local VM's `blocked_operations`.

    They are removed again only if the body of the `with` statement raises a ClientError. After a
    success, the VM remains blocked.
    """
    local, vm = replicator.local, replicator.vm
    blocked = api(local).VM.get_blocked_operations(vm)
    other_blocks = {
        key: text
        for key, text in blocked.items()
        if decode_start_block(text) is not StartBlock.HANDOVER
    }
    reason = handover_block_reason(replicator.remote_name)
    api(local).VM.set_blocked_operations(
        vm, {**other_blocks, **dict.fromkeys(START_OPERATIONS, reason)}
    )
    try:
        yield
    except ClientError:
        with suppress(ClientError):
            api(local).VM.set_blocked_operations(vm, other_blocks)
        raise


def _snapshot_diverged_vm(replicator: SiteReplicator, name: str) -> None:
    """Save the local state of a VM that has run in both pools as a snapshot.

    `name` is the VM's name, and the snapshot is called "NAME until TIME". The working snapshots of
    interrupted transfers are destroyed.

    Raises:
        SiteError: The VM is not halted.
    """
    local, vm = replicator.local, replicator.vm
    if api(local).VM.get_power_state(vm) != "Halted":
        raise SiteError(
            f"{name} is running in both pools. Shut down the instance that you do not want to keep"
        )
    label = f"{name} until {format_time(pool_time(local), seconds=True)}"
    task_api(local, replicator.progress, f"Saving snapshot {label}").VM.snapshot(vm, label, [])
    for snapshot in snapshots_of(local, vm):
        working = working_snapshot_of(snapshot)
        if working is not None and working.state is SnapshotState.INCOMPLETE:
            destroy_with_disks(local, [snapshot["ref"]])
