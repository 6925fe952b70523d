"""Disaster recovery: fails over VMs of the primary site to their replicas in this pool.

The recovery site must be able to take over a VM whether or not the primary site still exists. It
cannot fence that site, so it cannot decide automatically that the site is lost.

In a switchover (planned failover), this pool asks the primary pool to shut down the VM and to send
the remaining changes (handover.py), so no data is lost. In an unplanned failover, a user declares
the primary pool lost. The writes since the last replica then remain there; the replication interval
determines this RPO.

In both cases, one operation of the pool then reverts the VM to a complete replica, unblocks it, and
reverses its replication, which prepares the failback.

Safety:
- Only a user initiates a failover, and only a complete replica is used (I28).
- A switchover unblocks the VM only after the primary pool's VM has become a replica or no longer
  exists, which prevents split brain.
- After an unplanned failover, the VM may run in both pools. Replication overwrites neither instance
  until a user has shut one down (replication.py).
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

from shared.xenapi.jobs import PLANNED_FAILOVER, FailoverJob
from vmpool.backup.errors import SiteError
from vmpool.backup.site.accounts import lookup_site
from vmpool.backup.site.replication import (
    held_replica,
    last_replica,
    replica_timestamp,
    replicas_of,
)
from vmpool.backup.transfer.snapshots import disks_by_device
from vmpool.client.api import api, task_api
from vmpool.client.api_records import VmRecord
from vmpool.client.disks import restore_tpm
from vmpool.client.errors import Unreachable
from vmpool.client.job_queue import list_jobs
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.progress import Progress

# After this time, the primary pool counts as unreachable. Only a user can declare it lost.
RESPONSE_TIMEOUT_S: Final = 60.0
MERGE_TIMEOUT_S: Final = 300.0
MERGE_POLL_INTERVAL_S: Final = 0.2
HANDOVER_POLL_INTERVAL_S: Final = 1.0
# The primary pool reports its progress every minute. After this time without a change, no job
# worker there is executing the request.
HANDOVER_STALL_TIMEOUT_S: Final = 1_800.0
QUEUED_SWITCHOVER_TIMEOUT_S: Final = 24 * 3_600.0
# The minimum time for which a replica is retained after a user has selected it.
CHOSEN_REPLICA_RETENTION_S: Final = 24 * 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class Failover:
    """Fails over VMs from the pool named `source` to the local pool.

    Attributes:
        local: A client of the recovery pool.
        remote: A client of the primary pool, or None if a user has declared it lost.
        known_as: The primary pool's name for the local pool.
    """

    local: PoolClient
    progress: Progress
    source: str
    remote: PoolClient | None = None
    known_as: str = ""

    def run(self, vm: str, time_prefix: str = "") -> str:
        """Fail over a VM to a replica, and return the replica's timestamp. The VM stays halted.

        If `remote` is set, the primary pool first shuts down the VM and hands it over. The local VM
        is reverted to the replica and unblocked, replication is reversed, and a VM_FAILED_OVER
        alert is raised. A replica that `time_prefix` selects is retained for at least
        CHOSEN_REPLICA_RETENTION_S.

        Args:
            vm: The reference of the replica VM in the local pool.
            time_prefix: A timestamp prefix that selects a replica, or "" for the latest.

        Raises:
            ClientError: The failover failed. The VM is either still running in the primary pool, or
                not running at all.
        """
        steps = self.steps(vm, time_prefix)
        while (timestamp := next(steps)) is None:
            time.sleep(HANDOVER_POLL_INTERVAL_S)
        return timestamp

    def steps(self, vm: str, time_prefix: str = "") -> Iterator[str | None]:
        """Fail over a VM like `run`, as a generator that finally yields the replica's timestamp.

        It yields None while it waits for the primary pool. The caller sleeps for
        HANDOVER_POLL_INTERVAL_S after each None, and can advance other failovers in between.
        """
        record = api(self.local).VM.get_record(vm)
        # A leader without this method lacks VM.fail_over_site too, so no hand-over may begin.
        api(self.local).VM.preview_revert(vm)
        # Select and retain the replica first, so that the replicas from the switchover cannot
        # displace it.
        chosen = last_replica(self.local, vm, time_prefix) if time_prefix else None
        if chosen:
            api(self.local).VM.retain_replica(chosen["ref"], CHOSEN_REPLICA_RETENTION_S)
        if self.remote is not None:
            yield from self._request_handover(self.remote, record)
        replica = chosen or last_replica(self.local, vm)
        self._restore_removed_tpm(vm, replica["ref"])
        label = f"Reverting to {replica['name_label']}"
        task_api(self.local, self.progress, label).VM.fail_over_site(
            replica["ref"], self.remote is not None
        )
        self._wait_for_merges(vm)
        yield replica_timestamp(replica)

    def _restore_removed_tpm(self, vm: str, replica: str) -> None:
        """Give the VM the replica's TPM if the primary pool has since removed it.

        A revert replaces the state of a TPM, but creates none.
        """
        if not api(self.local).VM.get_VTPMs(vm) and held_replica(self.local, vm).source:
            for vtpm in api(self.local).VM.get_VTPMs(replica):
                restore_tpm(self.local, vm, api(self.local).VTPM.get_contents(vtpm))

    def _wait_for_merges(self, vm: str) -> None:
        """Wait for up to MERGE_TIMEOUT_S until no merge is running in the VM's disk chains.

        A guest cannot start during such a merge. A timeout is not an error.
        """
        deadline = time.monotonic() + MERGE_TIMEOUT_S
        layers = [vbd["VDI"] for vbd in disks_by_device(self.local, vm).values()]
        while layers and time.monotonic() < deadline:
            if (vdi := layers[-1]) == NULL:
                layers.pop()
            elif api(self.local).VDI.get_current_operations(vdi):
                time.sleep(MERGE_POLL_INTERVAL_S)
            else:
                layers[-1] = api(self.local).VDI.get_parent(vdi)

    def _request_handover(self, remote: PoolClient, record: VmRecord) -> Iterator[None]:
        """Request a switchover, and yield until the primary pool's VM has become a replica.

        The request is repeated in every iteration, because it expires. Nothing is requested if the
        primary pool no longer has the VM.

        Raises:
            SiteError: The primary pool has reported a problem, or makes no progress.
        """
        vm = find_by_uuid(remote, "VM", record["uuid"])
        last_status: dict[str, str] = {}
        changed_at = time.monotonic()
        # The loop is skipped if an interrupted failover completed the hand-over, or the VM is gone.
        while vm and not held_replica(remote, vm).source:
            policy = api(remote).VM.get_site_replication(vm)
            if last_status and "error" in policy:
                raise SiteError(f"{self.source}: {policy['error']}")
            if {**policy, "handover_until": ""} != last_status:
                last_status, changed_at = {**policy, "handover_until": ""}, time.monotonic()
                if progress_text := policy.get("progress"):
                    self.progress.notify(progress_text)
            elif time.monotonic() - changed_at > HANDOVER_STALL_TIMEOUT_S:
                raise SiteError(
                    f"pool {self.source} makes no progress with the switchover. Check that "
                    "vmpool-machine is running there"
                )
            api(remote).VM.switch_over(vm)
            yield


@dataclass(frozen=True, slots=True)
class QueuedSwitchover:
    """Lets the pool's job queue switch VMs over, for a client that cannot reach the primary pool."""

    local: PoolClient

    def steps(self, vm: str, time_prefix: str = "") -> Iterator[str | None]:
        """Switch a VM over like `Failover.steps`. The job also starts the VM."""
        client, deadline = self.local, time.monotonic() + QUEUED_SWITCHOVER_TIMEOUT_S
        timestamp = replica_timestamp(last_replica(client, vm, time_prefix)) if time_prefix else ""
        api(client).VM.request_failover(vm, PLANNED_FAILOVER, time_prefix)
        tasks = [x.task for x in list_jobs(client) if isinstance(x, FailoverJob) and x.vm == vm]
        while api(client).VM.get_failover_request(vm):
            if time.monotonic() > deadline:
                raise SiteError("the switchover has not ended yet: see `vmpool task queue`")
            yield None
            if not time_prefix:
                timestamp = max([timestamp, *map(replica_timestamp, replicas_of(client, vm))])
        if held_replica(client, vm).source:
            known = {*tasks}.intersection(api(client).task.get_all())
            errors = [text for x in known for text in api(client).task.get_error_info(x)[1:]]
            raise SiteError(
                " ".join(errors) or "the switchover has failed: see `vmpool alert list`"
            )
        yield timestamp


@contextmanager
def open_failover(
    local: PoolClient, progress: Progress, source: str, *, is_lost: bool
) -> Iterator[Failover]:
    """Yield a `Failover` from the pool named `source`, logging in there unless `is_lost`.

    Raises:
        ClientError: That pool is unreachable, or this pool has no account in it.
    """
    if is_lost:
        yield Failover(local=local, progress=progress, source=source)
        return
    site = lookup_site(local, source)
    with ExitStack() as stack:
        try:
            remote = stack.enter_context(
                open_client(site.target, response_timeout_s=RESPONSE_TIMEOUT_S)
            )
        except Unreachable as error:
            raise Unreachable(
                f"pool {source} is unreachable ({error}). If it is lost, use --lost to fail over "
                "to the latest replicas"
            ) from error
        yield Failover(
            local=local, progress=progress, source=source, remote=remote, known_as=site.known_as
        )
