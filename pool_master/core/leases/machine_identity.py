"""Decides which machine gets the leases of a host whose disk may have been cloned (I12).

Problem: a clone of a host's disk has the host's identity. If the clone got a lease, the pool could
restart guests that the original still runs (split brain).

Mechanism: requests with the known boot ID come from the known machine. A new boot ID on the same
hardware is usually a reboot, but a clone of a virtual machine looks the same. Different hardware
requires an operator to confirm the replacement.

Safety: a new boot is accepted only when the previous boot has stopped sending heartbeats and cannot
be running protected guests. Different hardware is accepted only when the guests of the previous
machine have certainly stopped. The accepted boot is in the event log before it gets a lease.
"""

from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.state.pool import Pool
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import OTHER_BOOT, OTHER_MACHINE, REPLACED, LeaseRequest
from shared.xenapi.refs import HostRef


def identity_refusal(
    known: MachineIdentity,
    request: LeaseRequest,
    *,
    is_active: bool,
    is_dead: bool,
    is_restored: bool = False,
) -> str:
    """Return the `LeaseRefused` reason if the requester may not act as the host, or "" if it may.

    A self-declared copy, or other hardware that no operator has confirmed, gets OTHER_MACHINE.
    Another boot with frozen guests gets REPLACED. A new boot gets OTHER_BOOT while `is_active`, or
    on confirmed other hardware until `is_dead`.

    Args:
        known: the machine that the event log records for the host.
        request: the lease request, which identifies the requesting machine.
        is_active: the known machine still sends heartbeats, or may be running protected guests.
        is_dead: the guests of the known machine have certainly stopped.
        is_restored: the host is unconfirmed, so the log may lack its last reboot. Its lease then
            forbids a thaw, and REPLACED would only kill the guests that still run.
    """
    requester = request.machine
    if request.is_copy:
        return OTHER_MACHINE
    if known.is_same_boot(requester.boot_id):
        return ""
    if request.has_frozen_guests and not is_restored:
        # The pool may have restarted them after the other boot reported that it had no guests.
        return REPLACED
    if known.hardware.is_same(requester.hardware):
        return OTHER_BOOT if is_active else ""
    if requester.confirmed_s <= known.confirmed_s:
        return OTHER_MACHINE
    return "" if is_dead else OTHER_BOOT


def decide_boot_accepted(pool: Pool, ref: HostRef, machine: MachineIdentity) -> list[Event]:
    """Return the event that records a host's new boot, unless the log has that boot already.

    The event must be in the log before the boot gets a lease. Otherwise the next leader would take
    the running boot for a clone, and refuse it leases until it self-fences.
    """
    host = pool.hosts.get(ref)
    if host is None or host.machine.is_same_boot(machine.boot_id):
        return []
    return [HostBootAccepted(host=ref, machine=machine)]
