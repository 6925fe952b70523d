"""Power fencing: decides whether a host's fence device is trusted, and when the pool uses it.

Problem: a device that controls the wrong outlet can report "off" while the host still runs its
guests. Restarting them elsewhere would cause split brain.

Mechanism: the pool trusts a device only after it has reported "on" while the host was responding.
The event log records each change of this state, so a new leader can use the device of a host from
which it has never received a heartbeat.

Safety: the state applies to one configuration of the device, identified by a fingerprint. A leader
with a different configuration must verify the device again. A configuration that has reported "off"
for a responding host stays untrusted, because a later "on" means only that the other machine is
running again.
"""

from pool_master.core.ha.bindings import is_bound
from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import (
    FenceDeviceFailed,
    FenceDeviceRemoved,
    FenceDeviceVerified,
)
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.storage.sr_access import unpreemptible_accesses
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState
from shared.xenapi.refs import HostRef


def decide_device_verified(pool: Pool, ref: HostRef, fingerprint: str) -> list[Event]:
    """Return the event that trusts a fence device which reported "on" for a responding host.

    `fingerprint` identifies the device's configuration. There is no event if it is already trusted.
    A configuration that was found miswired earlier is recorded as failed instead.
    """
    host = pool.hosts.get(ref)
    if host is None or host.trusted_fence_device == fingerprint:
        return []
    if fingerprint in host.miswired_fence_devices:
        # Raise the alert again if a leader with a correct configuration has cleared it.
        return decide_device_failed(pool, ref, fingerprint, is_miswired=True)
    return [FenceDeviceVerified(host=ref, fingerprint=fingerprint)]


def decide_device_failed(
    pool: Pool, ref: HostRef, fingerprint: str, *, is_miswired: bool
) -> list[Event]:
    """Return the event for a fence device that failed its checks, unless it is already logged.

    `fingerprint` identifies the device's configuration. `is_miswired` means that the device
    reported "off" while the host was responding.
    """
    host = pool.hosts.get(ref)
    if host is None:
        return []
    is_newly_miswired = is_miswired and fingerprint not in host.miswired_fence_devices
    if host.failed_fence_device == fingerprint and not is_newly_miswired:
        return []
    return [FenceDeviceFailed(host=ref, fingerprint=fingerprint, is_miswired=is_miswired)]


def decide_device_removed(pool: Pool, ref: HostRef) -> list[Event]:
    """Return the event that forgets the failed device of a host that no longer has one."""
    host = pool.hosts.get(ref)
    return [FenceDeviceRemoved(host=ref)] if host and host.failed_fence_device else []


def needs_power_status(pool: Pool, host: Host) -> bool:
    """Return whether the pool would act on a report that this unresponsive host is off.

    Nothing fails over automatically while HA is disabled or paused. After a restore, only an
    operator can declare a host dead that has not reported yet.

    The result is True only if the host may still run guests, or if the restart storm protection is
    waiting for it. It is always True if an operation waits for the host's fencing from a LUN.
    """
    if _blocks_storage(pool, host):
        return True
    is_unconfirmed = pool.may_run_guests(host.ref) or host.ref in pool.record.ha_awaited_hosts
    return pool.record.is_ha_active and is_unconfirmed and host.ref not in pool.unconfirmed_hosts


def needs_power_cut(pool: Pool, host: Host) -> bool:
    """Return whether a VM is waiting to be restarted from this unresponsive host.

    Cutting the power also stops unprotected guests, so the pool does it for no other reason.

    Only VMs that are bound to the host's lease count, except test VMs, which are never restarted.
    The result is False for a host that is already declared dead, unless the restart storm
    protection is waiting for it. It is also False for a host that has not reported since a restore
    of the pool.

    While HA is active, the power is also cut if an operation waits for the host's fencing from a
    LUN, and no preemption can achieve that.
    """
    if pool.record.is_ha_active and _blocks_storage(pool, host):
        return True
    # An awaited host was declared lost with many others, and its VMs wait for stronger proof.
    is_pending = not pool.is_lost(host.ref) or host.ref in pool.record.ha_awaited_hosts
    vms = (pool.vms[ref] for ref in pool.residents_of(host.ref))
    return (
        is_pending
        and host.ref not in pool.unconfirmed_hosts
        and any(is_bound(pool, vm) and not is_test_vm(vm) for vm in vms)
    )


def _blocks_storage(pool: Pool, host: Host) -> bool:
    """Return whether a dead host must be fenced from a LUN by other means than a preemption."""
    records = unpreemptible_accesses(pool, host.ref)
    return pool.is_lost(host.ref) and any(x.state is KeyState.REVOKED for x in records)
