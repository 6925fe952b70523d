"""Cancels a user's imports and exports when the pool revokes that user's sessions.

A host serves a transfer at a secret URL, without a session. A client could keep such a transfer
open for days, and read or overwrite the disk long after its account was removed. An ordinary
logout cancels nothing.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from pool_master.core.api.accounts.session import Session
from pool_master.core.log import events as ev
from pool_master.core.state.pool import Pool
from pool_master.shell.api.leader import LeaderTracker
from pool_master.shell.log.writer import Proposal
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import SessionInvalid, XenApiError
from shared.xenapi.refs import TaskRef


@dataclass(slots=True, eq=False)
class TransferGrant:
    """The permission of one HTTP request to transfer disks, and the tasks of its transfers."""

    tasks: list[TaskRef] = field(default_factory=list)
    is_revoked: bool = False

    def assert_valid(self, session: Session) -> None:
        """Raise SessionInvalid if the request's user has lost access."""
        if self.is_revoked:
            raise SessionInvalid(session.ref)


class TransferGrants:
    """The grants of open requests, and of closed requests whose transfers continue on hosts."""

    def __init__(self, leader: LeaderTracker) -> None:
        self._leader = leader
        self._open: dict[TransferGrant, Session] = {}
        self._continuing: dict[TransferGrant, Session] = {}

    @contextmanager
    def track(self, grant: TransferGrant, session: Session) -> Iterator[None]:
        """Track the grant of a request during the block, and afterwards while its transfers run."""
        self._open[grant] = session
        try:
            yield
        finally:
            self._continuing[grant] = self._open.pop(grant)
            services = self._leader.services
            pool = services.writer.pool if services else self._leader.followed_pool()
            self._continuing = {
                each: owner
                for each, owner in self._continuing.items()
                if any(task in pool.operations for task in each.tasks)
            }

    def revoke(self, is_affected: Callable[[Session], bool]) -> None:
        """Cancel the transfers of the affected sessions, and refuse their further transfers."""
        for grant, session in (self._open | self._continuing).items():
            if is_affected(session) and not grant.is_revoked:
                grant.is_revoked = True
                self._cancel(grant)

    def _cancel(self, grant: TransferGrant) -> None:
        if not grant.tasks or self._leader.services is None:
            return
        writer = self._leader.services.writer
        context = writer.context(f"revoked/{grant.tasks[0]}", "task.cancel")
        with suppress(XenApiError):  # This master no longer leads.
            writer.enqueue(
                Proposal.from_context(context, partial(_decide_cancel, tasks=grant.tasks))
            )


def _decide_cancel(pool: Pool, tasks: list[TaskRef]) -> list[ev.Event]:
    """Return the events that request the cancellation of the running, cancellable `tasks`."""
    return [
        ev.CancelRequested(task=ref)
        for ref in dict.fromkeys(tasks)
        if ref in pool.operations
        and (task := pool.tasks.get(ref))
        and task.is_cancellable
        and task.status is TaskStatus.PENDING
    ]
