"""Keeps the board of each backup run that several masters share (shared/backup/run_board.py)."""

from collections.abc import Iterator, Sequence

import msgspec

from pool_master.core.jobs.job_queue import ClaimJobVm, ExchangeJobReport
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupAction, BackupJobRecord
from pool_master.core.state.with_changes import with_changes
from shared.backup.run_board import Orders, RunBoard, WorkerReport
from shared.process.event_loop import loop_time
from shared.xenapi.errors import InvalidValue
from shared.xenapi.jobs import AnyJob, BackupTargetJob
from shared.xenapi.refs import TaskRef


class BackupRuns:
    """The boards of the current term, by job ID."""

    def __init__(self) -> None:
        self._boards: dict[str, RunBoard] = {}
        self._term = 0

    def execute(self, request: ExchangeJobReport | ClaimJobVm, pool: Pool) -> str | bool:
        """Answer a worker. That of a cancelled run keeps its claims, so that it can clean up."""
        if self._term != pool.term:
            self._boards, self._term = {}, pool.term
        run = pool.operations.get(TaskRef(pool.uuids.get(("task", request.job), "")))
        board, is_cancelled = None, False
        if isinstance(run, BackupJobRecord) and run.action is BackupAction.RUN:
            board, is_cancelled = (
                self._boards.setdefault(request.job, RunBoard()),
                run.is_cancelling,
            )
        if isinstance(request, ClaimJobVm):
            return board is not None and board.claim(request.worker, request.vm, loop_time())
        try:
            report = msgspec.json.decode(request.report, type=WorkerReport)
        except msgspec.DecodeError as error:
            raise InvalidValue("report", str(error)) from error
        orders = Orders(exit_codes={})
        if board is not None and not is_cancelled:
            orders = board.exchange(report, loop_time())
        return msgspec.json.encode(orders).decode()

    def describe(self, queue: Sequence[AnyJob], masters: int) -> Iterator[AnyJob]:
        """Yield the queue's jobs with what the boards know, and forget the finished runs."""
        self._boards = {job.id: self._boards[job.id] for job in queue if job.id in self._boards}
        for job in queue:
            if not (isinstance(job, BackupTargetJob) and job.action == BackupAction.RUN):
                yield job
                continue
            board = self._boards.get(job.id) or RunBoard()
            shared = f"on {board.machines} masters" if board.machines > 1 else ""
            yield with_changes(
                job,
                masters=1 if job.vms and "," not in job.vms else masters,
                needs_assistants=board.needs_assistants,
                note=" ".join(filter(None, (job.note, shared))),
            )
