"""Decides whether a protected VM may be restarted because its live host has lost its storage.

A restart costs the guest's memory, which waiting would preserve. It is therefore allowed only if it
will succeed and waiting has not helped
(docs/design/leases-and-fencing.md#a-live-host-loses-its-storage):

- The old guest's pending writes can be fenced. Each SR to which it writes is on a LUN with
  persistent reservations, and its host reports that it has no path to that LUN (I42).
- Another host has had working access to these SRs throughout the delay, so the array is not at
  fault.
- That host can start the VM now.

recovery/storage_loss.py acts on the result. Alerts and `vmpool why` show it.

The delay is at least 60 s, so that all hosts report an outage of the array first. The other host's
time begins again when it regains the SR or has been unresponsive, and with each new leader. No
operation may be in flight on the VM or its disks, and HA must be neither paused nor held. No
capacity is reserved for other VMs.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final, NamedTuple

from pool_master.core.apply.transaction import Transaction
from pool_master.core.ha.planner import ALIVE, is_protected
from pool_master.core.log import events as ev
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.impairments import conditions_affecting
from pool_master.core.rules.capacity.obstacles import LISTED_HOSTS_MAX, boot_obstacles
from pool_master.core.rules.capacity.placement import (
    choose_among,
    committed_resources,
    fitting_hosts,
)
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.hardware.vtpms import find_vtpm_sr, vtpm_sr_of
from pool_master.core.rules.host_conditions import is_shared_by_all, sr_of
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.scheduling.scheduler import COARSE_BANDS
from pool_master.core.rules.storage.disks import disks_of, vbds_of_vm, vdi_in
from pool_master.core.rules.storage.sr_access import access_of, has_no_path, storage_losses
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import STRING, map_of, query, ref_to
from pool_master.core.schema.streaming import RECORDS_PER_PART, Steps, batches
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState
from pool_master.core.state.storage import Pbd, Sr
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Failure
from shared.schedules.time_zones import format_time
from shared.settings.definitions import STORAGE_LOSS, STORAGE_LOSS_DELAY
from shared.xenapi.enums import VbdMode
from shared.xenapi.refs import NULL_HOST, HostRef, PbdRef, SrRef

_RESTART: Final = "restart"


# Key of stored data: do not reword.
class Obstacle(StrEnum):
    """Why a VM without its storage is not restarted now. `Downtime.cause` stores the values."""

    BUSY = "storage lost, busy"
    DELAY = "storage lost, delay"
    DISABLED = "storage lost, restarts disabled"
    EVERYWHERE = "storage lost everywhere"
    NO_HOST = "storage lost, no host"
    NOT_FENCEABLE = "storage lost, not fenceable"


class Assessment(NamedTuple):
    """The obstacle to a VM's restart with an explanation, or else the host for the restart."""

    obstacle: Obstacle | None = None
    text: str = ""
    destination: HostRef = NULL_HOST


def lost_srs(pool: Pool, vm: Vm) -> list[SrRef]:
    """Return the SRs of a running or paused VM's disks that its live host cannot access."""
    losses = storage_losses(pool, vm.resident_on)
    if not (losses and vm.power_state in ALIVE and pool.is_reachable(vm.resident_on)):
        return []
    lost = [sr_of(pool, condition) for condition in losses]
    srs = (vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm))
    return [sr for sr in dict.fromkeys(srs) if sr in lost]


def written_srs(pool: Pool, vm: Vm) -> list[SrRef]:
    """Return the SRs that a lingering process of the VM could write to, or keep locked.

    TPM state counts only on a LUN. Elsewhere, its generation numbers make late copies harmless.
    """
    disks = (vbd for vbd in disks_of(pool, vm) if vbd.config.mode is VbdMode.RW)
    srs = [vdi_in(pool, vbd).config.SR for vbd in disks]
    tpm = pool.srs.get(find_vtpm_sr(pool, vtpm_sr_of(pool, vm))) if vm.VTPMs else None
    return list(dict.fromkeys([*srs, tpm.ref] if tpm and type_of(tpm).needs_fencing else srs))


def disabled_reason(pool: Pool, now: datetime) -> str:
    """Return why the pool's settings forbid any restart after a storage loss now, or ""."""
    record = pool.record
    if STORAGE_LOSS.value_in(record.other_config) != _RESTART:
        return f"the pool's setting {STORAGE_LOSS.key} is not {_RESTART}"
    if not record.is_ha_active:
        return "high availability is paused or disabled"
    if now < (until := record.ha_restarts_held_until):
        return f"pool.ha_prevent_restarts_for holds all restarts until {format_time(until)}"
    return ""


class StorageLosses:
    """Assesses many VMs in one state of the pool, and examines each SR's hosts only once."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._delay = timedelta(seconds=STORAGE_LOSS_DELAY.value_in(pool.record.other_config))
        self._working: dict[SrRef, dict[HostRef, datetime]] = {}

    def _working_since(self, srs: Sequence[SrRef]) -> dict[HostRef, datetime]:
        """Return the hosts with working access to all these SRs, and since when they have had it."""
        each = [self._working_hosts(sr) for sr in srs]
        hosts = (host for host in each[0] if all(host in x for x in each))
        return {host: max(x[host] for x in each) for host in hosts}

    def _working_hosts(self, sr: SrRef) -> dict[HostRef, datetime]:
        if sr not in self._working:
            pbds = (self._pool.pbds[PbdRef(x)] for x in self._pool.linked_refs("SR.PBDs", sr))
            self._working[sr] = {x.host: x.access_since for x in pbds if _works(self._pool, x)}
        return self._working[sr]

    def is_usable(self, vm: Vm, host: HostRef, srs: Sequence[SrRef]) -> bool:
        """Return whether the host is enabled, can access these SRs, and is healthy for the VM.

        A condition that all hosts share does not count, because no host would do better.
        """
        pool = self._pool
        if not (all(host in self._working_hosts(sr) for sr in srs) and pool.hosts[host].takes_work):
            return False
        conditions = (
            x for x in conditions_affecting(pool, vm, host) if x.failure is not Failure.LOW
        )
        return all(is_shared_by_all(pool, condition) for condition in conditions)

    def may_be_due(self, host: HostRef, now: datetime) -> bool:
        """Return whether a LUN has been lost on this host, and usable on another, for the delay."""
        return any(
            has_no_path(self._pool, pbd)
            and pbd.access_since + self._delay <= now
            and any(x + self._delay <= now for x in self._working_hosts(pbd.SR).values())
            for pbd in _pbds_of(self._pool, host).values()
        )

    def assess(self, vm: Vm, now: datetime) -> Assessment:
        """Return whether a protected VM for which `lost_srs` is not empty may be stopped now."""
        pool, lost = self._pool, lost_srs(self._pool, vm)
        srs = list(dict.fromkeys((*lost, *written_srs(pool, vm))))
        if all(pool.srs[sr].shared for sr in lost) and not self._working_since(lost):
            why = "no other host has working access either. Check the storage system"
            return _not_restarted(Obstacle.EVERYWHERE, why)
        if why := disabled_reason(pool, now):
            return _not_restarted(Obstacle.DISABLED, why)
        pbds = _pbds_of(pool, vm.resident_on)
        for why in (*_lasting_obstacles(pool, vm, srs), *_current_obstacles(pool, pbds, srs)):
            return _not_restarted(Obstacle.NOT_FENCEABLE, f"{why}. Restore the host's access")
        if _is_busy(pool, vm):
            text = "An operation on it or on its disks must end first: see `vmpool task list`."
            return Assessment(Obstacle.BUSY, text)
        return self._place(vm, srs, max(pbds[sr].access_since for sr in srs), now)

    def _place(self, vm: Vm, srs: list[SrRef], lost_at: datetime, now: datetime) -> Assessment:
        for host in self._pool.hosts:
            committed_resources(self._pool, host)  # Results that the fork caches would be lost.
        pool = _after_halt(self._pool, vm)
        halted, working = pool.vms[vm.ref], self._working_since(srs)
        if error := restart_error(halted):
            return _not_restarted(Obstacle.NO_HOST, f"its start would fail with {error.code}")
        hosts = [x for x in fitting_hosts(pool, halted) if self.is_usable(vm, x, srs)]
        if not hosts:
            obstacles = boot_obstacles(pool, halted, [pool.hosts[x] for x in working])
            detail = f": {join_truncated(obstacles, LISTED_HOSTS_MAX)}" if obstacles else ""
            why = f"no healthy host with access to its storage could start it{detail}"
            return _not_restarted(Obstacle.NO_HOST, why)
        due_at = {host: max(lost_at, working[host]) + self._delay for host in hosts}
        if due := [host for host in hosts if due_at[host] <= now]:
            return Assessment(destination=choose_among(pool, halted, due, bands=COARSE_BANDS))
        when = format_time(min(due_at.values()), seconds=True)
        text = f"Unless the access returns, it will be restarted on another host at {when}."
        return Assessment(Obstacle.DELAY, text)


def _not_restarted(obstacle: Obstacle, why: str) -> Assessment:
    return Assessment(obstacle, f"It is not restarted on another host, because {why}.")


def _pbds_of(pool: Pool, host: HostRef) -> dict[SrRef, Pbd]:
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host))
    return {pbd.SR: pbd for pbd in pbds}


def _works(pool: Pool, pbd: Pbd) -> bool:
    """Return whether the PBD's host is known to have working access to the SR."""
    sr = pool.srs[pbd.SR]
    if not pool.is_reachable(pbd.host) or pool.hosts[pbd.host].is_unresponsive:
        return False
    if any(condition.subject == sr.uuid for condition in storage_losses(pool, pbd.host)):
        return False
    if not (pbd.currently_attached and type_of(sr).needs_fencing):
        return pbd.currently_attached
    access = access_of(pool, sr.uuid, pbd.host)
    return any(pbd.paths.values()) and access is not None and access.state is KeyState.VALID


def _lasting_obstacles(pool: Pool, vm: Vm, srs: Sequence[SrRef]) -> Iterator[str]:
    """Yield the reasons why the VM's writes to these SRs could never be fenced on a live host."""
    for sr in (pool.srs[ref] for ref in srs):
        if why := _sr_obstacle(pool, sr):
            yield why
    for vbd in disks_of(pool, vm):
        if vbd.config.mode is VbdMode.RW and vdi_in(pool, vbd).config.sharable:
            yield "its pending writes to a sharable disk cannot be fenced"


def _sr_obstacle(pool: Pool, sr: Sr) -> str:
    if not sr.shared:
        return f"the SR {sr_name(pool, sr)} is local to its host"
    text = f"pending writes to the SR {sr.name_label} cannot be fenced"
    if not type_of(sr).needs_fencing:
        return f"{text}: the pool cannot make storage of the type {sr.type} refuse one host"
    return f"{text}: its LUN has no persistent reservations" if sr.lacks_reservations else ""


def _current_obstacles(pool: Pool, pbds: dict[SrRef, Pbd], srs: Sequence[SrRef]) -> Iterator[str]:
    """Yield the reasons why the host with these PBDs may not be fenced from the SRs now (I42)."""
    for sr in (pool.srs[ref] for ref in srs):
        text, pbd = f"pending writes to the SR {sr.name_label} cannot be fenced", pbds.get(sr.ref)
        if pbd is None or not has_no_path(pool, pbd):
            yield f"{text} until its host reports that it has no path to that LUN"
        elif (access := access_of(pool, sr.uuid, pbd.host)) is None or not access.is_preemptible:
            yield f"{text} until its host has finished registering its reservation key"


def _is_busy(pool: Pool, vm: Vm) -> bool:
    """Return whether an operation could keep the VM's volumes in use after its guest has stopped."""
    return (
        bool(vm.current_operations)
        or any(pool.operations_on(vbd.ref) for vbd in vbds_of_vm(pool, vm.ref))
        or any(vdi_in(pool, vbd).current_operations for vbd in disks_of(pool, vm))
    )


def _after_halt(pool: Pool, vm: Vm) -> Pool:
    """Return a fork in which the VM is halted, because a start has more requirements than a guest."""
    transaction = Transaction(pool, term=pool.term, now_us=pool.time_us)
    actor = ev.Actor(ev.ActorKind.MASTER, pool.master)
    halted = ev.VmHalted(vm=vm.ref, reason="what if")
    transaction.record([halted], actor=actor, command_id="", cause="what if")
    return transaction.pool


@call(query, returns=map_of(ref_to("VM"), STRING), has_steps=True)
def ha_compute_storage_loss_exceptions(pool: Pool) -> Steps[dict[str, str]]:
    """vmpool extension: return the protected VMs that a storage loss on a live host never restarts.

    Each value says why the VM's pending writes could not be fenced. Such a VM gets only an alert,
    whatever the pool's setting `ha-storage-loss` is. See
    docs/how-to/high-availability.md#storage-loss.
    """
    reasons: dict[str, str] = {}
    for refs in batches(pool.vms, 4 * RECORDS_PER_PART):
        for vm in filter(is_protected, filter(None, map(pool.vms.get, refs))):
            if why := next(_lasting_obstacles(pool, vm, written_srs(pool, vm)), ""):
                reasons[vm.ref] = why
        yield
    return reasons
