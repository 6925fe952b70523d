"""Transactions, which apply events to a fork of the pool while a decision is being made.

This is the only place where events are applied before they are in the event log.
"""

from collections.abc import Iterable
from itertools import chain

from pool_master.core.apply.record import apply
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.pool import Pool
from shared.protocol.codec import datetime_to_us


class Transaction:
    """The events of one future log record, applied to a fork of the pool.

    `pool` is the fork. The original pool is unchanged until `commit`. `recorded` and `touched` have
    one entry per event.
    """

    def __init__(self, pool: Pool, *, term: int, now_us: int) -> None:
        self.pool = pool.fork()
        self.recorded: list[ev.RecordedEvent] = []
        self.touched: list[list[tuple[str, str]]] = []
        self._base = pool
        self._term = term
        self.now_us = now_us

    def record(
        self, events: Iterable[ev.Event], *, actor: ev.Actor, command_id: str, cause: str
    ) -> list[ev.RecordedEvent]:
        """Apply events to the fork, and return them in the form in which the log will store them."""
        added = []
        for event in events:
            sequence = self.pool.sequence + 1
            recorded = ev.RecordedEvent(
                sequence, self._term, self.now_us, actor, command_id, cause, event
            )
            self.touched.append(apply(self.pool, recorded))
            added.append(recorded)
        self.recorded += added
        return added

    def commit(self) -> None:
        """Merge the fork into the original pool. Call this only after the events are in the log.

        The transaction must not be used afterwards.
        """
        self._base.merge_fork(self.pool)
        self._base.record_changes(chain.from_iterable(self.touched))


class Draft(Transaction):
    """A transaction for a multi-step decision, in which each step sees the earlier steps' effects."""

    def __init__(self, pool: Pool, context: Context) -> None:
        now_us = max(pool.time_us, datetime_to_us(context.now))
        super().__init__(pool, term=pool.term, now_us=now_us)
        self.context = context

    @property
    def events(self) -> list[ev.Event]:
        """The events decided so far."""
        return [recorded.event for recorded in self.recorded]

    def add(self, *events: ev.Event) -> None:
        """Add events to the decision, and apply them to the fork."""
        context = self.context
        self.record(events, actor=context.actor, command_id=context.command_id, cause=context.label)
