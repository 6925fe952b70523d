"""Decides whether a machine may speak for a host, whose disk may have been copied (I12).

Requests with the known boot ID come from the same machine. A new boot ID on the same hardware is
usually a reboot, but a clone of a virtual machine looks the same. It is therefore accepted only when
the previous boot has stopped sending heartbeats and cannot be running protected guests any more.
Different hardware is accepted only after an operator has confirmed the replacement, and the guests
of the previous machine have certainly stopped.
"""

from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.state.pool import Pool
from shared.protocol.machine import Machine
from shared.protocol.messages import OTHER_BOOT, OTHER_MACHINE, REPLACED, LeaseRequest
from shared.xenapi.refs import HostRef


def why_not(known: Machine, request: LeaseRequest, *, is_active: bool, is_dead: bool) -> str:
    """Return why a machine may not speak for the host of the `known` one, as in LeaseRefused; "" if it may.

    `is_active`: the known machine still sends heartbeats, or may be running protected guests.
    `is_dead`: its guests have certainly stopped.
    """
    asking = request.machine
    if request.is_copy:
        return OTHER_MACHINE
    if known.is_same_boot(asking.boot_id):
        return ""
    if request.has_frozen_guests:
        # The pool may have restarted them after the other boot reported that it had no guests.
        return REPLACED
    if known.hardware.is_same(asking.hardware):
        return OTHER_BOOT if is_active else ""
    if asking.confirmed_s <= known.confirmed_s:
        return OTHER_MACHINE
    return "" if is_dead else OTHER_BOOT


def decide_boot_accepted(pool: Pool, ref: HostRef, machine: Machine) -> list[Event]:
    """Return the event that records a host's new boot, unless the log has that boot already.

    The event must be in the log before the boot gets a lease. Otherwise the next leader would take the
    running boot for a clone, and refuse it leases until it self-fences.
    """
    host = pool.hosts.get(ref)
    if host is None or host.machine.is_same_boot(machine.boot_id):
        return []
    return [HostBootAccepted(host=ref, machine=machine)]
