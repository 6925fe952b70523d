"""Derives the timeline of a failover from events: which VMs were down, for how long, and why.

`vmpool ha report` applies it to the pool's event log, and the failover forecast to simulated logs,
so measured and predicted times have the same definition.

    failure      detection      fencing                  restart     first response
       |-----------|--------------|---- other waits ------|---- boot ----|
           HostUnresponsive    HostDeclaredDead       VmStarted    VmBecameReady,
                                                                   VmGuestInfoReported

The event log does not record the failure itself. Its time is the host's last lease renewal if
`HostDeclaredDead.silence_us` states it, and otherwise the time of the detection.

A live host that loses its storage has a failure of its own. It is detected when the host reports the
loss, and "fenced" when the host confirms that it has stopped a guest (storage_loss.py).

Times are UTC microseconds on the clock that the pool had at the first event, so a clock step does
not change a duration. None means that the step has not happened.

The report of a real failover (`pool.get_last_failover`) needs a replay. The leader reuses it for 20
times as long as it took, and for good once the failover is an hour old.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Final

from pool_master.core.apply.record import apply
from pool_master.core.ha.planner import ALIVE, BEST_EFFORT, RESTART, is_protected
from pool_master.core.log import events as ev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.ha_events import (
    HostBecameUnreachable,
    HostResponsive,
    HostUnresponsive,
    VmStoppedForStorageLoss,
)
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.log.live_events import VmBecameReady
from pool_master.core.recovery.downtime_causes import Cause, CauseKey, RestartQueue, cause_of
from pool_master.core.schema.restart_causes import HELD_BACK_TEXT
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.codec import datetime_from_us
from shared.settings.definitions import READY_PORT, RTO
from shared.xenapi.refs import HostRef, VmRef

SECOND_US: Final = 1_000_000
# The causes of all waits are determined at most this often, which limits their precision.
SAMPLE_INTERVAL_US: Final = SECOND_US // 2
# In a long outage, the interval grows to this fraction of the time since the last halt.
SAMPLE_DIVISOR: Final = 100
RESET_DELAY_MAX_US: Final = 3 * SECOND_US
# A host that has returned reports its stopped guests within this time.
INVENTORY_DELAY_MAX_US: Final = 10 * SECOND_US

# The values of `Wait.cause`, besides those of `Cause.key`.
DETECTION: Final = "detection"
FENCING: Final = "fencing"
STORAGE_LOSS_DELAY: Final = "storage loss delay"
OTHER_STARTS: Final = "other starts"
RESERVED_MEMORY: Final = "reserved memory"
BOOT: Final = "boot"

_NO_TIMES: Final[Mapping[HostRef, int]] = MappingProxyType({})


@dataclass(slots=True, frozen=True)
class Wait:
    """The part of a VM's downtime that had one cause."""

    cause: str
    seconds: float


@dataclass(slots=True, frozen=True)
class Election:
    """The election of a master as the leader."""

    master: str
    at_us: int


@dataclass(slots=True, frozen=True, kw_only=True)
class HostFailure:
    """One failure of a host.

    Attributes:
        is_time_known: if false, `failed_us` is only the latest possible time of the failure.
        fenced_us: when the host was declared dead, on the proof in `evidence`.
        is_storage_loss: the host stayed live. `fenced_us` is when it stopped its first guest.
    """

    host: HostRef
    name: str
    failed_us: int
    is_time_known: bool = False
    detected_us: int | None = None
    fenced_us: int | None = None
    evidence: str = ""
    returned_us: int | None = None
    is_storage_loss: bool = False


@dataclass(slots=True, frozen=True, kw_only=True)
class VmOutage:
    """The downtime of a VM that was caused by one host failure.

    Attributes:
        priority: "restart" for a protected VM, "best-effort", or "" for any other VM.
        host: the name of the failed host.
        responded_us: when the `ready-port` first accepted a connection. If the pool did not probe
            one, it is the first report of the guest agent.
        waits: the parts of the downtime, in the order in which their causes first occurred.
        obstacle: why the VM is still down, in sentences that name no other VM (I32).
        is_pending: whether the VM is down, and the pool still intends to restart it.
        objective_s: the VM's recovery time objective; 0 for none.
    """

    vm: VmRef
    uuid: str
    name: str
    priority: str
    host: str
    down_us: int
    detected_us: int | None = None
    fenced_us: int | None = None
    restarted_us: int | None = None
    restarted_on: str = ""
    responded_us: int | None = None
    waits: tuple[Wait, ...] = ()
    obstacle: str = ""
    is_pending: bool = False
    objective_s: int = 0

    @property
    def downtime_s(self) -> float | None:
        """The seconds until the first response, or else the restart; None if the VM is down."""
        end_us = self.responded_us or self.restarted_us
        return None if end_us is None else (end_us - self.down_us) / SECOND_US

    @property
    def longest_wait(self) -> str:
        """The cause of the largest part of the downtime; empty if there are no waits."""
        return max(self.waits, key=lambda wait: wait.seconds, default=Wait("", 0)).cause


@dataclass(slots=True, frozen=True, kw_only=True)
class FailoverTimeline:
    """The host failures, elections and VM outages up to the last event, at `ended_us`."""

    hosts: tuple[HostFailure, ...]
    elections: tuple[Election, ...]
    outages: tuple[VmOutage, ...]
    ended_us: int


def failover_timeline(
    pool: Pool,
    events: Iterable[ev.RecordedEvent],
    *,
    failed_at_us: Mapping[HostRef, int] = _NO_TIMES,
    still_down: Collection[HostRef] = (),
) -> FailoverTimeline:
    """Return the timeline of all host failures in `events`.

    Guests that self-fencing froze and later resumed have no outage, because no event records that
    for a single VM.

    Args:
        pool: the state before the first event. It is not modified, and must not change during the
            call.
        events: consecutive events of the log.
        failed_at_us: the time of each host's first failure, if the caller knows it.
        still_down: hosts that the caller knows to be off after the last event. The log does not
            show that if no master is left.
    """
    builder = TimelineBuilder(pool.fork(), failed_at_us)
    for recorded in events:
        builder.add(recorded)
    return builder.timeline(still_down)


@dataclass(slots=True)
class _Outage:
    """An outage in progress. `failure` is an index into the builder's host failures."""

    vm: Vm
    failure: int
    halted_us: int | None = None
    restarted_us: int | None = None
    restarted_on: str = ""
    responded_us: int | None = None
    waits_us: dict[str, int] = field(default_factory=dict)
    obstacle: str = ""


class TimelineBuilder:
    """Builds a timeline event by event. It applies the events to `pool`, in place."""

    def __init__(self, pool: Pool, failed_at_us: Mapping[HostRef, int] = _NO_TIMES) -> None:
        self.pool = pool
        self.now_us = self._sampled_us = pool.time_us
        self.last_restart_us = self._last_halt_us = self._clock_steps_us = 0
        self._known_us = dict(failed_at_us)
        self._failures: list[HostFailure] = []
        self._last_failure: dict[HostRef, int] = {}
        self._elections: list[Election] = []
        self._outages: list[_Outage] = []
        self._down: dict[VmRef, _Outage] = {}
        self._booting: dict[VmRef, _Outage] = {}

    @property
    def has_pending_restarts(self) -> bool:
        """Whether the pool still intends to restart a VM that is down."""
        return any(map(self._awaits_restart, self._down))

    def _awaits_restart(self, vm: VmRef) -> bool:
        restart = self.pool.restarts.get(vm)
        return restart is not None and not restart.is_abandoned

    def time_of(self, recorded: ev.RecordedEvent) -> int:
        """Return the time of the next event on the timeline's clock."""
        steps_us = self._clock_steps_us + _clock_step_us(recorded.event)
        return max(self.now_us, recorded.time_us - steps_us)

    def add(self, recorded: ev.RecordedEvent) -> None:
        """Record the next event of the log, and apply it."""
        event = recorded.event
        self.now_us = self.time_of(recorded)
        self._clock_steps_us += _clock_step_us(event)
        interval_us = max(SAMPLE_INTERVAL_US, (self.now_us - self._last_halt_us) // SAMPLE_DIVISOR)
        if self.now_us >= self._sampled_us + interval_us:
            self._sample_waits()
        self._record_host_event(event)
        self._record_vm_event(event)
        apply(self.pool, recorded)

    def timeline(self, still_down: Collection[HostRef] = ()) -> FailoverTimeline:
        """Return the timeline so far. `still_down` is the same as for `failover_timeline`."""
        self._sample_waits()
        for host in (x for x in self.pool.hosts if x in still_down and not self._is_failed(x)):
            self._begin_failure(host, detected_us=None)
        outages = [*self._outages, *self._stranded_vms(still_down)]
        affected = {outage.failure for outage in outages}
        return FailoverTimeline(
            hosts=tuple(
                x for n, x in enumerate(self._failures) if n in affected or x.fenced_us is not None
            ),
            elections=tuple(self._elections),
            outages=tuple(map(self._result_of, outages)),
            ended_us=self.now_us,
        )

    # --- hosts

    def _record_host_event(self, event: ev.Event) -> None:
        match event:
            case ev.MasterElected(master=master):
                self._elections.append(Election(master, self.now_us))
            case HostUnresponsive(host=host) if host in self.pool.hosts:
                self._detect(host, None)
            case HostBecameUnreachable(host=host) if host in self.pool.hosts:
                self._detect(host, event.silence_us)
            case ev.HostDeclaredDead(host=host, evidence=evidence) if host in self.pool.hosts:
                self._detect(host, event.silence_us)
                if self._failures[self._last_failure[host]].fenced_us is None:
                    self._update_failure(host, fenced_us=self.now_us, evidence=evidence)
            case HostResponsive(host=host) | ev.HostBecameLive(host=host) if self._is_failed(host):
                self._update_failure(host, returned_us=self.now_us)

    def _is_failed(self, host: HostRef) -> bool:
        index = self._last_failure.get(host)
        return index is not None and self._failures[index].returned_us is None

    def _detect(self, host: HostRef, silence_us: int | None) -> None:
        """Record that the host has failed, and take the time of the failure from its silence."""
        if not self._is_failed(host):
            self._begin_failure(host, detected_us=self.now_us)
        failure = self._failures[self._last_failure[host]]
        if not failure.is_time_known and silence_us is not None:
            failed_us = self.now_us - silence_us
            # A host that was unresponsive at intervals has failed after the first detection.
            detected_us = max(failed_us, failure.failed_us)
            self._update_failure(
                host, failed_us=failed_us, detected_us=detected_us, is_time_known=True
            )

    def _begin_failure(self, host: HostRef, *, detected_us: int | None) -> None:
        known_us = self._known_us.get(host)
        if known_us is not None and (known_us <= self.now_us or detected_us is None):
            del self._known_us[host]
        else:
            known_us = None
        self._last_failure[host] = len(self._failures)
        self._failures.append(
            HostFailure(
                host=host,
                name=self.pool.hosts[host].name_label,
                failed_us=self.now_us if known_us is None else known_us,
                is_time_known=known_us is not None,
                detected_us=detected_us,
            )
        )

    def _storage_loss(self, host: HostRef, since_us: int) -> int:
        """Return the index of the failure for a host's storage loss, and add it if it is new."""
        since_us = min(self.now_us, since_us - self._clock_steps_us)
        for index, known in enumerate(self._failures):
            if known.is_storage_loss and (known.host, known.failed_us) == (host, since_us):
                return index
        self._failures.append(
            HostFailure(
                host=host,
                name=self.pool.hosts[host].name_label,
                failed_us=since_us,
                detected_us=since_us,
                fenced_us=self.now_us,
                is_storage_loss=True,
            )
        )
        return len(self._failures) - 1

    def _update_failure(self, host: HostRef, **values: Any) -> None:
        index = self._last_failure[host]
        self._failures[index] = replace(self._failures[index], **values)

    # --- VMs

    def _record_vm_event(self, event: ev.Event) -> None:
        match event:
            case ev.VmPowerStateReset(vm=ref):
                self._record_halt(ref, is_host_failure=True)
            case VmStoppedForStorageLoss(vm=ref, host=host) if ref in self.pool.vms:
                self._begin_outage(ref, self._storage_loss(host, event.since_us))
            case ev.VmHalted(vm=ref, cause=cause) if cause is not HaltCause.STORAGE_LOST:
                self._record_halt(ref, is_host_failure=cause.is_host_failure)
            case ev.VmStarted(vm=ref, host=host) if ref in self._down:
                self._sample_wait(self._down[ref], RestartQueue(self.pool))
                outage = self._booting[ref] = self._down.pop(ref)
                outage.restarted_us, outage.obstacle = self.now_us, ""
                self.last_restart_us = self.now_us
                outage.restarted_on = self.pool.hosts[host].name_label
            case VmBecameReady(vm=ref) if ref in self._booting:
                self._booting.pop(ref).responded_us = self.now_us
            case ev.VmGuestInfoReported(vm=ref, live=True) if ref in self._booting:
                outage = self._booting[ref]
                outage.responded_us = outage.responded_us or self.now_us
                if READY_PORT.value_in(outage.vm.config.other_config) is None:
                    del self._booting[ref]
            case ev.VmDestroyed(vm=ref) if ref in self._down:
                self._down.pop(ref).obstacle = "It was destroyed."

    def _record_halt(self, ref: VmRef, *, is_host_failure: bool) -> None:
        """Begin an outage if the VM was running, and a failure of its host has stopped it."""
        self._booting.pop(ref, None)
        vm = self.pool.vms.get(ref)
        if vm is None or vm.power_state not in ALIVE or vm.resident_on not in self.pool.hosts:
            return
        host = vm.resident_on
        if not is_host_failure and self.pool.is_reachable(host):
            return
        if not self._is_failed(host) and not self._has_just_returned(host):
            self._begin_failure(host, detected_us=self.now_us)
            if self.pool.is_reachable(host):
                self._update_failure(host, returned_us=self.now_us)
        self._begin_outage(ref, self._last_failure[host])

    def _begin_outage(self, ref: VmRef, failure: int) -> None:
        self._booting.pop(ref, None)
        self._down[ref] = _Outage(self.pool.vms[ref], failure, halted_us=self.now_us)
        self._last_halt_us = self.now_us
        self._outages.append(self._down[ref])

    def _has_just_returned(self, host: HostRef) -> bool:
        """Return whether the host's last failure ended so recently that it explains a halt."""
        index = self._last_failure.get(host)
        returned_us = None if index is None else self._failures[index].returned_us
        return returned_us is not None and self.now_us < returned_us + INVENTORY_DELAY_MAX_US

    def _stranded_vms(self, still_down: Collection[HostRef]) -> list[_Outage]:
        """Return outages for the VMs that the log still shows as running on failed hosts."""
        pool = self.pool
        return [
            _Outage(vm, index, obstacle=self._stranded_obstacle(vm))
            for host, index in self._last_failure.items()
            if host in still_down or (self._is_failed(host) and not pool.is_reachable(host))
            for vm in (pool.vms[ref] for ref in pool.residents_of(host))
            if vm.resident_on == host and vm.power_state in ALIVE and not vm.is_control_domain
        ]

    def _stranded_obstacle(self, vm: Vm) -> str:
        if self.pool.is_reachable(vm.resident_on):
            return "No leader has declared its host dead."
        return self._cause_of(vm, RestartQueue(self.pool)).text

    # --- waits

    def _sample_waits(self) -> None:
        queue = RestartQueue(self.pool)
        for outage in self._down.values():
            self._sample_wait(outage, queue)
        self._sampled_us = self.now_us

    def _sample_wait(self, outage: _Outage, queue: RestartQueue) -> None:
        """Attribute the time since the last sample to the cause that delays the VM now."""
        cause = self._cause_of(self.pool.vms[outage.vm.ref], queue)
        elapsed_us = self.now_us - max(self._sampled_us, outage.halted_us or 0)
        outage.waits_us[cause.key] = outage.waits_us.get(cause.key, 0) + elapsed_us
        outage.obstacle = cause.text

    def _cause_of(self, vm: Vm, queue: RestartQueue) -> Cause:
        restart = self.pool.restarts.get(vm.ref)
        if restart is None and not _priority_of(vm) and not vm.current_operations:
            return Cause("not protected", "High availability does not restart it.")
        cause = cause_of(self.pool, vm, datetime_from_us(self.pool.time_us), queue)
        if restart is not None and cause.key in {CauseKey.UNKNOWN, CauseKey.START_ORDER}:
            if restart.is_held_back:
                return Cause(RESERVED_MEMORY, f"It is not restarted, because {HELD_BACK_TEXT}.")
            if cause.key == CauseKey.UNKNOWN:
                return Cause(OTHER_STARTS, "It waits for the starts of other VMs.")
        return cause

    def _result_of(self, outage: _Outage) -> VmOutage:
        failure, vm = self._failures[outage.failure], outage.vm
        return VmOutage(
            vm=vm.ref,
            uuid=vm.uuid,
            name=vm.config.name_label,
            priority=_priority_of(vm),
            host=failure.name,
            down_us=failure.failed_us,
            detected_us=failure.detected_us,
            fenced_us=failure.fenced_us,
            restarted_us=outage.restarted_us,
            restarted_on=outage.restarted_on,
            responded_us=outage.responded_us,
            waits=self._waits_of(outage, failure),
            obstacle=outage.obstacle,
            is_pending=outage.restarted_us is None and self._awaits_restart(vm.ref),
            objective_s=RTO.value_in(vm.config.other_config),
        )

    def _waits_of(self, outage: _Outage, failure: HostFailure) -> tuple[Wait, ...]:
        halted_us = outage.halted_us or self.now_us
        detected_us = failure.detected_us or halted_us
        fenced_us = min(failure.fenced_us or halted_us, halted_us)
        waits_us = {DETECTION: detected_us - failure.failed_us, FENCING: fenced_us - detected_us}
        # The reset follows within one round of the restart controller, unless restart storm
        # protection or a lack of live hosts delays it.
        is_delayed = halted_us - fenced_us > RESET_DELAY_MAX_US
        cause: str = CauseKey.MANY_HOSTS_FAILED.value if is_delayed else FENCING
        waits_us[cause] = waits_us.get(cause, 0) + halted_us - fenced_us
        if failure.is_storage_loss:
            waits_us = {STORAGE_LOSS_DELAY: halted_us - failure.failed_us}
        for cause, elapsed_us in outage.waits_us.items():
            waits_us[str(cause)] = waits_us.get(cause, 0) + elapsed_us
        if outage.restarted_us and outage.responded_us:
            waits_us[BOOT] = outage.responded_us - outage.restarted_us
        waits = (Wait(cause, round(us / SECOND_US, 1)) for cause, us in waits_us.items())
        return tuple(wait for wait in waits if wait.seconds > 0)


def _clock_step_us(event: ev.Event) -> int:
    return event.by_us if isinstance(event, ClockStepped) and not event.may_be_downtime else 0


def _priority_of(vm: Vm) -> str:
    if is_protected(vm):
        return RESTART
    return BEST_EFFORT if vm.config.ha_restart_priority == BEST_EFFORT else ""
