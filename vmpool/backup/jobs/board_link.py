"""Connects a job worker to the board of its run (shared/backup/run_board.py).

The board is in the leader if several masters may share the run, and otherwise in this process.
"""

import time
import uuid
from functools import partial
from typing import Final

import msgspec

from shared.backup.run_board import LEASE_S, Orders, RunBoard, WorkerReport
from shared.xenapi.jobs import BackupTargetJob
from vmpool.client.api import api
from vmpool.client.errors import ClientError, is_leader_unavailable
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress
from vmpool.client.retry import retry_on_leader_change

# An assistant must notice a dead leader early enough to reach the next one within its lease.
RESPONSE_TIMEOUT_S: Final = LEASE_S / 6


class BoardLink:
    """One worker's connection to the board. `worker` is the worker's random ID."""

    def __init__(self, client: PoolClient, job: BackupTargetJob) -> None:
        self.worker, self._client, self._job = str(uuid.uuid4()), client, job.id
        self._own = RunBoard() if job.masters == 1 else None
        self._answered_at = time.monotonic()

    def exchange(self, report: WorkerReport) -> Orders:
        """Send a report, and return the orders."""
        if self._own:
            return self._own.exchange(report, time.monotonic())
        text = msgspec.json.encode(report).decode()
        answer = api(self._client).task.exchange_job_report(self._job, text)
        self._answered_at = time.monotonic()
        return msgspec.json.decode(answer, type=Orders)

    def exchange_within_lease(self, report: WorkerReport) -> Orders | None:
        """Like `exchange`, but return None while there is no leader, for up to LEASE_S."""
        try:
            return self.exchange(report)
        except ClientError as error:
            if not is_leader_unavailable(error) or time.monotonic() - self._answered_at > LEASE_S:
                raise
            self._client.disconnect()
            return None

    def has_vm(self, client: PoolClient, vm: str) -> bool:
        """Return whether this worker still has a VM. A forked process passes its own client."""
        if self._own:
            return True
        claim = partial(api(client).task.claim_job_VM, self._job, self.worker, vm)
        if client.target.is_fixed:  # The coordinator ends with its leader.
            return claim()
        return retry_on_leader_change(client, claim, BackgroundProgress().notify)
