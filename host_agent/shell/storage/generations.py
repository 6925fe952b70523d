"""Checks the generation of an SR before it is used, and advances it after a change (I62).

pool_master/core/reconciler/generations.py describes the protocol. All accesses to storage run in
background tasks, which nothing cancels, and callers only wait for their results. Callers that need
the same access at the same time share it. A stalled SR therefore occupies at most two tasks of each
kind, and its writes never delay a check.
"""

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Any, Final

import structlog
from msgspec.structs import replace

from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import Storage
from shared.messaging.bus import Bus, BusUnavailable
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import (
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainState,
    ReportBatch,
)
from shared.protocol.sr_generations import (
    ExpectedGeneration,
    GenerationReading,
    GenerationRequest,
    GenerationResponse,
    generation_number,
    is_stamp,
)
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import SrBackendFailure, SrRolledBack, XenApiError

POLL_INTERVAL_S: Final = 30.0
# For SRs whose stamp is read by a program.
COSTLY_POLL_INTERVAL_S: Final = 300.0
RESPONSE_TIMEOUT_S: Final = 3.0
RETRY_DELAY_S: Final = 1.0
# The longest time for which a new generation delays the report of a change.
ADVANCE_TIMEOUT_S: Final = 5.0
_READINGS_MAX: Final = 3
_STOPS: Final = (DomainChange.POWERED_OFF, DomainChange.CRASHED, DomainChange.DESTROYED)

log = structlog.get_logger(__name__)


class _Kind(Enum):
    READ = auto()
    COMPARE = auto()
    ADVANCE = auto()
    POLL = auto()
    STOP = auto()


@dataclass(slots=True)
class Job:
    """An access in the background. When it `is_done`, it has a `stamp` or an `error`."""

    created_at: float = field(default_factory=loop_time)
    is_done: bool = False
    stamp: str = ""
    error: XenApiError | None = None


class SrGenerations:
    """The generations of this host's SRs. `topic` is the host's topic for reports.

    Attributes:
        job_ended: notified whenever a job is done.
    """

    def __init__(
        self,
        storage: Storage,
        bus: Bus,
        internal_errors: InternalErrorHandler,
        *,
        topic: str,
        boot_id: str,
    ) -> None:
        self._storage, self._bus, self._topic, self._boot_id = storage, bus, topic, boot_id
        self.job_ended, self._job_added = Notifier(), Notifier()
        # By kind and subject: the job that runs, and the one that follows it.
        self._jobs: dict[tuple[_Kind, str], deque[Job]] = {}
        self._unstarted = deque[Callable[[], Coroutine[Any, Any, None]]]()
        # By SR. A stamp is reported only after its write has been flushed.
        self._writing = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._polled_at: dict[str, float] = {}
        self._latest: dict[str, str] = {}
        # By VM: the incarnation that has stopped last, and the job that advances its SRs.
        self._stops: dict[str, tuple[int, Job]] = {}
        self._internal_errors = internal_errors

    async def run(self) -> None:
        """Run the jobs, and poll the SRs, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._internal_errors.run_with_restarts("poll of SRs", self._poll))
            while True:
                while self._unstarted:
                    tasks.create_task(self._unstarted.popleft()())
                await self._job_added.wait()

    def read(self, storage: StorageConfig) -> Job:
        """Read the SR's stamp."""
        work = partial(self._read, storage)
        return self._submit(_Kind.READ, f"{storage.sr_uuid} {storage.location}", work)

    def is_expected(self, expected: ExpectedGeneration, stamp: str) -> bool:
        """Return whether a stamp is the current one, for all that the log and this agent know."""
        latest = self._latest.get(expected.storage.sr_uuid, "")
        numbers = {generation_number(stamp), generation_number(latest)}
        return numbers == {expected.number} and not expected.is_rolled_back

    def compare(self, sr_uuid: str) -> Job:
        """Let the leader judge the SR's stamp. The job fails if the SR must not be used."""
        return self._submit(_Kind.COMPARE, sr_uuid, partial(self._synchronize, sr_uuid))

    def advance(self, sr_uuid: str) -> Job:
        """Give the SR a generation that includes all changes so far."""
        work = partial(self._synchronize, sr_uuid, is_changed=True)
        return self._submit(_Kind.ADVANCE, sr_uuid, work)

    def advance_srs_of(self, vm_uuid: str) -> Job:
        """Advance the SRs that a guest has been able to write to."""
        return self._submit(_Kind.STOP, vm_uuid, partial(self._advance_srs_of, vm_uuid))

    def advance_after_stop(self, vm_uuid: str, incarnation: int) -> Job:
        """Advance the SRs of a guest that has stopped, unless that has just been done.

        A second generation could follow the report of the stop, and so outdate a current copy.
        """
        oldest = loop_time() - POLL_INTERVAL_S
        self._stops = {vm: x for vm, x in self._stops.items() if x[1].created_at > oldest}
        if vm_uuid not in self._stops or self._stops[vm_uuid][0] != incarnation:
            self._stops[vm_uuid] = incarnation, self.advance_srs_of(vm_uuid)
        return self._stops[vm_uuid][1]

    async def srs_of(self, vm_uuid: str) -> list[StorageConfig]:
        """Ask the leader for the SRs to which a guest of this host writes."""
        return [x.storage for x in await self._ask(GenerationRequest(stopped_vm=vm_uuid))]

    async def wait_briefly(self, jobs: Iterable[Job]) -> None:
        """Wait until the jobs are done, or ADVANCE_TIMEOUT_S old."""
        for job in list(jobs):
            while (
                not job.is_done and (left_s := job.created_at + ADVANCE_TIMEOUT_S - loop_time()) > 0
            ):
                await self.job_ended.wait(timeout_s=left_s)

    def jobs_on(self, sr_uuid: str) -> list[Job]:
        """Return the unfinished jobs that access the SR."""
        return [job for (_, x), jobs in self._jobs.items() if x.startswith(sr_uuid) for job in jobs]

    async def note_stop(self, changed: DomainChanged) -> None:
        """Advance the SRs of a guest that has stopped without a command, before that is reported.

        Only a guest that has powered off waits, and only unless an earlier one has waited in vain.
        The others may need a restart.
        """
        oldest, seen = loop_time() - ADVANCE_TIMEOUT_S, changed.observation
        stops = (x[0] for (kind, _), x in self._jobs.items() if kind is _Kind.STOP)
        is_stalled = any(job.created_at <= oldest for job in stops)
        if changed.change in _STOPS:
            job = self.advance_after_stop(seen.vm_uuid, seen.incarnation)
            if changed.change is DomainChange.POWERED_OFF and not is_stalled:
                await self.wait_briefly([job])

    def note_inventory(self, domains: Iterable[DomainObservation]) -> None:
        """Advance the SRs of the guests that have stopped, in case the agent has missed that."""
        for seen in domains:
            if seen.state is DomainState.SHUTOFF and seen.ended in _STOPS:
                self.advance_after_stop(seen.vm_uuid, seen.incarnation)

    # --- jobs

    def _submit(self, kind: _Kind, subject: str, work: Callable[[], Awaitable[str]]) -> Job:
        """Return a job that begins after this call. All calls share the one that has not begun."""
        jobs = self._jobs.get((kind, subject))
        if jobs is None:
            jobs = self._jobs[kind, subject] = deque([Job()])
            self._unstarted.append(partial(self._run_jobs, (kind, subject), work))
            self._job_added.notify()
        elif len(jobs) == 1:
            jobs.append(Job())
        return jobs[-1]

    async def _run_jobs(self, key: tuple[_Kind, str], work: Callable[[], Awaitable[str]]) -> None:
        jobs = self._jobs[key]
        while jobs:
            job = jobs[0]
            job.error = SrBackendFailure("", "", "the generation of the SR could not be read")
            with self._internal_errors.isolate("the generation of an SR"):
                try:
                    job.stamp, job.error = await work(), None
                except XenApiError as error:
                    job.error = error
                except OSError as error:
                    job.error = SrBackendFailure(str(error.errno or ""), "", str(error))
            if job.error is not None and key[0] is not _Kind.POLL:
                log.warning("sr.generation_failed", subject=key[1], why=str(job.error))
            job.is_done = True
            jobs.popleft()
            self.job_ended.notify()
        del self._jobs[key]

    async def _advance_srs_of(self, vm_uuid: str) -> str:
        expected = await self._ask(GenerationRequest(stopped_vm=vm_uuid))
        jobs = [self.advance(x.storage.sr_uuid) for x in expected]
        while not all(job.is_done for job in jobs):
            await self.job_ended.wait()
        return ""

    async def _poll(self) -> None:
        while True:
            expected = {x.storage.sr_uuid: x for x in await self._ask(GenerationRequest())}
            self._polled_at = {x: at for x, at in self._polled_at.items() if x in expected}
            for uuid, each in expected.items():
                is_recent = (
                    loop_time() - self._polled_at.get(uuid, -math.inf) < COSTLY_POLL_INTERVAL_S
                )
                is_due = each.storage.kind.has_files or each.next_stamp or each.is_rolled_back
                if (is_due or not is_recent) and (_Kind.POLL, uuid) not in self._jobs:
                    self._submit(_Kind.POLL, uuid, partial(self._poll_sr, each))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll_sr(self, expected: ExpectedGeneration) -> str:
        uuid = expected.storage.sr_uuid
        if not self._writing[uuid].locked():
            async with self._writing[uuid]:
                await self._exchange(expected, is_changed=False, is_periodic=True)
            self._polled_at[uuid] = loop_time()
        return ""

    # --- the protocol

    async def _synchronize(self, sr_uuid: str, *, is_changed: bool = False) -> str:
        """Compare the SR with the log, and advance it if `is_changed`.

        Raises:
            SrRolledBack: the SR is older than the log.
        """
        request = GenerationRequest(sr_uuid=sr_uuid, is_changed=is_changed)
        async with self._writing[sr_uuid] if is_changed else asyncio.Lock():
            for _ in range(_READINGS_MAX):
                expected = await self._ask(request)
                if not expected or await self._exchange(expected[0], is_changed=is_changed):
                    return ""
        raise SrRolledBack(sr_uuid)

    async def _exchange(
        self, expected: ExpectedGeneration, *, is_changed: bool, is_periodic: bool = False
    ) -> bool:
        """Read the SR's stamp, report any news, and store the next one if the leader has issued it.

        Returns False if the SR was rolled back, or the reading must be repeated.
        """
        storage = expected.storage
        request = GenerationRequest(sr_uuid=storage.sr_uuid, is_periodic=is_periodic)
        reading = self._before_read(expected)
        stamp = await self._read(storage)
        if not self.is_expected(expected, stamp):
            if generation_number(stamp) > expected.number and storage.kind.has_files:
                # Its writer may not have flushed it, so a power failure could take it back.
                stamp = await self._storage.replace_generation(storage, stamp, stamp)
            reading = replace(reading, stamp=stamp)
            answers = await self._ask(replace(request, reading=reading, is_changed=is_changed))
            if not answers or answers[0].is_rolled_back or answers[0].revision != reading.revision:
                return False
            expected = answers[0]
        if is_stamp(expected.next_stamp):
            reading = self._before_read(expected)
            stamp = await self._storage.replace_generation(storage, stamp, expected.next_stamp)
            self._remember(storage, stamp)
            await self._ask(replace(request, reading=replace(reading, stamp=stamp)))
        return True

    def _before_read(self, expected: ExpectedGeneration) -> GenerationReading:
        earlier = self._latest.get(expected.storage.sr_uuid, "")
        return GenerationReading(
            number=expected.number, revision=expected.revision, earlier_stamp=earlier
        )

    async def _read(self, storage: StorageConfig) -> str:
        stamp = await self._storage.read_generation(storage)
        self._remember(storage, stamp)
        return stamp

    def _remember(self, storage: StorageConfig, stamp: str) -> None:
        self._latest[storage.sr_uuid] = max(stamp, self._latest.get(storage.sr_uuid, ""))

    async def _ask(self, request: GenerationRequest) -> tuple[ExpectedGeneration, ...]:
        """Send a request until a leader responds. A leader without generations names no SRs."""
        data = encode(ReportBatch(reports=(), boot_id=self._boot_id, generation_request=request))
        while True:
            try:
                response = await self._bus.request(self._topic, data, timeout_s=RESPONSE_TIMEOUT_S)
                return decode(response, GenerationResponse).srs
            except DecodeError:
                return ()
            except BusUnavailable:
                await asyncio.sleep(RETRY_DELAY_S)
