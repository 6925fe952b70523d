"""The records of the agent's command journal, and the state that results from replaying them.

- Every change is idempotent.
- The newest incarnation of each VM and the highest term are retained permanently.
- The most recently finished commands are retained, up to a limit, to answer duplicates.
- A report is retained until the events that follow from it are in the event log.
"""

from collections.abc import Iterable, Iterator
from typing import Final, cast

from msgspec import Struct

from host_agent.core.control.admission import CommandOutcome, JournalEntry
from shared.process.cache import evict_oldest
from shared.protocol.messages import HostReport

# Each start of the agent continues its report sequence numbers at a new multiple of this value.
# Numbers that a power failure erased from the journal must not be reused, or the leader would
# discard a new report as a duplicate.
EPOCH_REPORTS: Final = 1 << 32


class AgentStarted(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """An agent opened the journal.

    `journal` is the journal's ID, generated at the first start. `epoch` counts the agent's starts.
    """

    journal: str
    epoch: int


class TermSeen(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A message from a leader of this term has arrived."""

    term: int


class CommandStarted(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A command has begun, so it may have changed the hypervisor's state from this point on."""

    command_id: str


class GuestReleased(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The guest that a command created may have run, so a resumed command must not restart it."""

    command_id: str


class CommandEnded(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A command has finished with its final outcome."""

    outcome: CommandOutcome


class ReportQueued(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report has been assigned its sequence number, and is waiting to be sent."""

    report: HostReport


class ReportsDelivered(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The leader has recorded the effects of all reports up to `sequence` in the event log."""

    sequence: int


class ValueStored(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A key-value entry that the lease loop needs after a restart of the agent."""

    name: str
    value: str


class IncarnationSeen(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The newest incarnation of a VM that this host was ordered to run."""

    vm_uuid: str
    incarnation: int


JournalChange = (
    AgentStarted
    | TermSeen
    | CommandStarted
    | GuestReleased
    | CommandEnded
    | ReportQueued
    | ReportsDelivered
    | ValueStored
    | IncarnationSeen
)
JOURNAL_CHANGE: Final = cast("type[JournalChange]", JournalChange)


class JournalState:
    """The state that results from applying all journal changes in order.

    `commands_max` limits the unfinished and the finished commands that are retained, separately.
    """

    def __init__(self, *, commands_max: int) -> None:
        self.journal = ""
        self.epoch = 0
        self.highest_term = 0
        self.last_sequence = 0
        self.delivered_sequence = 0
        self.begun: dict[str, JournalEntry] = {}
        self.ended: dict[str, JournalEntry] = {}
        self.incarnations: dict[str, int] = {}
        self.undelivered: dict[int, HostReport] = {}
        self.lease_values: dict[str, str] = {}
        self._commands_max = commands_max

    def entry(self, command_id: str) -> JournalEntry | None:
        """Return the entry of a command, or None if the command is unknown."""
        return self.ended.get(command_id) or self.begun.get(command_id)

    def has_released_guest(self, task: str) -> bool:
        """Return whether a finished command of the task has allowed a guest to run."""
        return any(
            entry.was_guest_released and entry.outcome is not None and entry.outcome.task == task
            for entry in self.ended.values()
        )

    def apply(self, change: JournalChange) -> None:
        """Apply one change to the state, in place.

        The term, the incarnations and the report sequence numbers never decrease, and an agent
        start advances the sequence to the range of its epoch. A finished command cannot begin
        again. The oldest commands beyond `commands_max` are evicted, and delivered reports are
        dropped.
        """
        match change:
            case AgentStarted(journal=journal, epoch=epoch):
                self.journal, self.epoch = journal, epoch
                self.last_sequence = max(self.last_sequence, epoch * EPOCH_REPORTS)
            case TermSeen(term=term):
                self.highest_term = max(self.highest_term, term)
            case CommandStarted(command_id=command_id):
                self._begin(command_id)
            case GuestReleased(command_id=command_id):
                self._mark_guest_released(command_id)
            case CommandEnded(outcome=outcome):
                self._end(outcome)
            case ReportQueued(report=report):
                self._add_report(report)
            case ReportsDelivered(sequence=sequence):
                self._mark_delivered(sequence)
            case ValueStored(name=name, value=value):
                self.lease_values[name] = value
            case IncarnationSeen(vm_uuid=vm_uuid, incarnation=incarnation):
                self._record_incarnation(vm_uuid, incarnation)

    def _begin(self, command_id: str) -> None:
        if command_id not in self.ended:
            self.begun[command_id] = JournalEntry(command_id=command_id)
            evict_oldest(self.begun, self._commands_max)

    def _mark_guest_released(self, command_id: str) -> None:
        if command_id in self.begun:
            self.begun[command_id] = JournalEntry(command_id=command_id, was_guest_released=True)

    def _end(self, outcome: CommandOutcome) -> None:
        command_id = outcome.command_id
        begun = self.begun.pop(command_id, None)
        is_released = begun is not None and begun.was_guest_released
        self.ended[command_id] = JournalEntry(
            command_id=command_id, was_guest_released=is_released, outcome=outcome
        )
        evict_oldest(self.ended, self._commands_max)

    def _add_report(self, report: HostReport) -> None:
        self.last_sequence = max(self.last_sequence, report.sequence)
        if report.sequence > self.delivered_sequence:
            self.undelivered[report.sequence] = report

    def _mark_delivered(self, sequence: int) -> None:
        self.delivered_sequence = max(self.delivered_sequence, sequence)
        self.last_sequence = max(self.last_sequence, sequence)
        # Reports are stored in sequence order, so the delivered ones come first.
        while self.undelivered and next(iter(self.undelivered)) <= sequence:
            del self.undelivered[next(iter(self.undelivered))]

    def incarnations_of(self, prefixes: Iterable[str]) -> dict[str, int]:
        """Return the newest incarnations of the VMs whose UUIDs have one of these first groups."""
        wanted = frozenset(prefixes)
        known = self.incarnations.items() if wanted else ()
        return {uuid: number for uuid, number in known if uuid.partition("-")[0] in wanted}

    def _record_incarnation(self, vm_uuid: str, incarnation: int) -> None:
        self.incarnations[vm_uuid] = max(self.incarnations.get(vm_uuid, 0), incarnation)

    def changes(self) -> Iterator[JournalChange]:
        """Yield a minimal sequence of changes that reproduces this state, for compaction."""
        yield AgentStarted(journal=self.journal, epoch=self.epoch)
        yield TermSeen(term=self.highest_term)
        for vm_uuid, incarnation in self.incarnations.items():
            yield IncarnationSeen(vm_uuid=vm_uuid, incarnation=incarnation)
        for command_id, entry in (*self.ended.items(), *self.begun.items()):
            if entry.was_guest_released or entry.outcome is None:
                yield CommandStarted(command_id=command_id)
            if entry.was_guest_released:
                yield GuestReleased(command_id=command_id)
            if entry.outcome is not None:
                yield CommandEnded(outcome=entry.outcome)
        yield ReportsDelivered(sequence=self.delivered_sequence)
        for report in self.undelivered.values():
            yield ReportQueued(report=report)
        for name, value in self.lease_values.items():
            yield ValueStored(name=name, value=value)
