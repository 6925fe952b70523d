"""Derives the downtime of each VM from the outages of a scenario on a real pool.

The failover forecast, `vmpool.testing` and the expectation `downtime_s_max` all use this module, so
they agree on every time.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from pool_master.core.ha.planner import ALIVE, BEST_EFFORT, RESTART, is_protected
from pool_master.core.recovery.timeline import BOOT, SECOND_US, VmOutage
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.scheduling.wait_limits import TOTAL_WAIT_MAX
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.vm import Vm
from shared.forecast.results import VmForecast, Wait
from shared.settings.definitions import RTO
from shared.xenapi.refs import VmRef
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.runs.topology import srs_on_machines
from vmpool.simulator.scenarios.failover import Interval, Outages

# The values of `Wait.cause` that only a simulation has.
FROZEN: Final = "self-fencing"
EARLIER_OUTAGE: Final = "earlier outage"
STORAGE_OFF: Final = "storage server"
BOOT_STORM: Final = "boot storm"
NO_QUORUM: Final = "The remaining masters have no quorum, so the pool cannot restart it."
YIELDS: Final = (
    f"For up to {TOTAL_WAIT_MAX.total_seconds() / 60:.0f} minutes, the pool keeps the free memory "
    "for protected VMs that could not restart."
)
UNFENCED: Final = (
    "Its LUN has no persistent reservations, so the restart needs a fence agent that responds, or "
    "`vmpool host declare-dead`."
)
STILL_FROZEN: Final = "Its host has frozen it (self-fencing), because no leader renews the lease."
NO_STORAGE: Final = "The failed machine is the server of its disks."
STOPPED: Final = "Its guest has stopped, and the pool has not restarted it."


class _Downtime(NamedTuple):
    """One outage of a VM, which began at `began_s` on the clock of the simulated log."""

    began_s: float
    vm: VmForecast

    @property
    def seconds(self) -> float:
        return math.inf if self.vm.downtime_s is None else self.vm.downtime_s

    @property
    def ended_s(self) -> float:
        return self.began_s + self.seconds

    @property
    def boot(self) -> Interval:
        """The time during which the guest boots. The VM must have been restarted."""
        assert self.vm.restart_s is not None
        return Interval(self.began_s + self.vm.restart_s, self.ended_s)


def downtimes_of(incident: Incident, outages: Outages) -> tuple[VmForecast, ...]:
    """Return the longest outage of each VM, except test VMs, ordered by priority and name.

    Outages that overlap count as one, as when a VM's new host fails while the guest is booting.
    """
    vms, found = incident.pool.vms, defaultdict[str, list[_Downtime]](list)
    restarts = (_restart(incident, x, outages) for x in outages.timeline.outages if x.vm in vms)
    for each in (
        *_with_boot_storms(incident, restarts),
        *_freezes(incident, outages),
        *_storage_outages(incident, outages),
    ):
        found[each.vm.vm].append(each)
    # A protected VM without a guest is down, whatever the simulated log says.
    for ref in (ref for ref in outages.stopped if ref in vms and vms[ref].power_state in ALIVE):
        if all(x.vm.downtime_s is not None for x in found[ref]):
            reason = STOPPED if outages.has_leader else NO_QUORUM
            stopped = replace(_outcome(incident, vms[ref]), is_delayed=ref in outages.delayed)
            found[ref].append(_Downtime(math.inf, replace(stopped, reason=reason)))
    worst = (_longest(own) for ref, own in found.items() if not is_test_vm(vms[VmRef(ref)]))
    return tuple(sorted(worst, key=lambda x: (not x.is_protected, not x.priority, x.name, x.vm)))


def _longest(downtimes: list[_Downtime]) -> VmForecast:
    """Return the longest of a VM's outages, after merging those that overlap."""
    if endless := [x.vm for x in downtimes if x.vm.downtime_s is None]:
        return endless[0]
    merged: list[_Downtime] = []
    for each in sorted(downtimes, key=lambda x: x.began_s):
        if not merged or each.began_s > merged[-1].ended_s:
            merged.append(each)
        elif each.ended_s > merged[-1].ended_s:
            merged[-1] = _extend(merged[-1], each)
    return max(merged, key=lambda x: x.seconds).vm


def _extend(first: _Downtime, second: _Downtime) -> _Downtime:
    """Return the outage from the beginning of `first` to the end of `second`."""
    earlier_s, last = round(second.began_s - first.began_s, 1), second.vm
    assert last.restart_s is not None
    whole = replace(
        last,
        host=first.vm.host,
        restart_s=round(earlier_s + last.restart_s, 1),
        downtime_s=round(earlier_s + second.seconds, 1),
        waits=(Wait(EARLIER_OUTAGE, earlier_s), *last.waits) if earlier_s else last.waits,
    )
    return _Downtime(first.began_s, whole)


def _outcome(incident: Incident, vm: Vm) -> VmForecast:
    """Return the outcome for a VM that stays down, without a reason."""
    host = incident.pool.hosts.get(vm.resident_on)
    is_best_effort = vm.config.ha_restart_priority == BEST_EFFORT
    return VmForecast(
        vm=vm.ref,
        name=vm.config.name_label,
        priority=RESTART if is_protected(vm) else BEST_EFFORT if is_best_effort else "",
        host="" if host is None else host.name_label,
        rto_s=RTO.value_in(vm.config.other_config),
    )


def _with_boot(incident: Incident, started: VmForecast) -> VmForecast:
    """Add the VM's boot time, because the simulation ends before the guests have booted."""
    boot = incident.boot_time(incident.pool.vms[VmRef(started.vm)])
    assert started.restart_s is not None
    return replace(
        started,
        downtime_s=round(started.restart_s + boot.seconds, 1),
        is_boot_assumed=boot.is_assumed,
        waits=(*started.waits, Wait(BOOT, round(boot.seconds, 1))),
    )


def _with_boot_storms(incident: Incident, restarts: Iterable[_Downtime]) -> Iterator[_Downtime]:
    """Yield the outages, with longer boots where the booting guests outnumber a host's CPUs.

    Each booting guest is assumed to use all its VCPUs. Guests that boot together share the host.
    """
    pool, by_host = incident.pool, defaultdict[str, list[_Downtime]](list)
    for each in restarts:
        by_host[each.vm.restarted_on].append(each)
    yield from by_host.pop("", ())
    metrics = {host.name_label: pool.host_metrics[host.metrics] for host in incident.hosts}
    for name, own in by_host.items():
        cpus = max(1, metrics[name].cpu_count)
        boots = [(x.boot, min(cpus, pool.vms[VmRef(x.vm.vm)].config.VCPUs_at_startup)) for x in own]
        for each in own:
            began_s, ended_s = each.boot
            vcpus = sum(n for x, n in boots if x.began_s < ended_s and began_s < x.ended_s)
            extra_s = round((ended_s - began_s) * (vcpus / cpus - 1), 1)
            yield _prolong(each, Wait(BOOT_STORM, extra_s)) if extra_s > 0 else each


def _prolong(outage: _Downtime, wait: Wait) -> _Downtime:
    downtime_s, waits = round(outage.seconds + wait.seconds, 1), (*outage.vm.waits, wait)
    return _Downtime(outage.began_s, replace(outage.vm, downtime_s=downtime_s, waits=waits))


def _restart(incident: Incident, outage: VmOutage, outages: Outages) -> _Downtime:
    """Return the outage of a VM whose guest has ended."""
    began_s = outage.down_us / SECOND_US
    stopped = replace(
        _outcome(incident, incident.pool.vms[outage.vm]), priority=outage.priority, host=outage.host
    )
    if outage.restarted_us is None:
        reason = YIELDS if outage.vm in outages.yielding else outage.obstacle
        reason = UNFENCED if outage.vm in outages.unfenced else reason
        reason = reason if outages.has_leader else NO_QUORUM
        is_delayed = outage.vm in outages.delayed
        return _Downtime(began_s, replace(stopped, reason=reason, is_delayed=is_delayed))
    loss_s = outages.data_losses_s.get(outage.vm)
    started = replace(
        stopped,
        restarted_on=outage.restarted_on,
        restart_s=round((outage.restarted_us - outage.down_us) / SECOND_US, 1),
        waits=tuple(Wait(x.cause, x.seconds) for x in outage.waits if x.cause != BOOT),
        data_loss_s=None if loss_s is None else round(loss_s, 1),
    )
    return _Downtime(began_s, _with_boot(incident, started))


def _resumed(stopped: VmForecast, interval: Interval, cause: str) -> VmForecast:
    """Return the outcome for a VM that runs again on its host at the end of the interval."""
    seconds = round(interval.ended_s - interval.began_s, 1)
    return replace(
        stopped,
        restarted_on=stopped.host,
        restart_s=seconds,
        downtime_s=seconds,
        waits=(Wait(cause, seconds),),
    )


def _freezes(incident: Incident, outages: Outages) -> Iterator[_Downtime]:
    """Yield the outages of the guests that self-fencing has frozen."""
    for uuid, interval in outages.freezes:
        if (vm := incident.pool.vm_of_uuid(uuid)) is None:
            continue
        frozen = _outcome(incident, vm)
        if math.isinf(interval.ended_s):
            frozen = replace(frozen, reason=STILL_FROZEN, is_delayed=vm.ref in outages.delayed)
        else:
            frozen = _resumed(frozen, interval, FROZEN)
        yield _Downtime(interval.began_s, frozen)


def _storage_outages(incident: Incident, outages: Outages) -> Iterator[_Downtime]:
    """Yield the outages of the VMs whose storage server is a machine that has lost power.

    The simulated storage does not fail with a machine. The guests are assumed to need a reboot.
    """
    pool = incident.pool
    servers = srs_on_machines(pool, incident.machines)
    for machine, interval in outages.power_cuts:
        if not (srs := {sr for sr, server in servers.items() if server == machine}):
            continue
        for vm in (vm for vm in pool.vms.values() if vm.power_state in ALIVE):
            if any(pool.vdis[x.config.VDI].config.SR in srs for x in disks_of(pool, vm)):
                stopped = _outcome(incident, vm)
                yield _Downtime(
                    interval.began_s,
                    replace(stopped, reason=NO_STORAGE)
                    if math.isinf(interval.ended_s)
                    else _with_boot(incident, _resumed(stopped, interval, STORAGE_OFF)),
                )
