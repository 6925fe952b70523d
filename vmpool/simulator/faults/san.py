"""Faults of the SAN. They have no effect in a pool without an SR on a shared LUN."""

from collections.abc import Callable
from dataclasses import dataclass

from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.machine import undo_all
from vmpool.simulator.memory.san import PORTALS
from vmpool.simulator.world.cluster import Cluster


@dataclass(frozen=True, slots=True, kw_only=True)
class SanFault(Fault):
    """A fault of the SAN, or of a host's access to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LateWrite(SanFault):
    """A host's requests to the SAN hang without a time limit, and arrive at the end.

    Seeds also cut the host's network, so that the writes arrive after it was declared dead.
    """

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PathLoss(SanFault):
    """A host loses one path to the SAN, or all of them. Its queued requests fail after a time."""

    host: int
    is_total: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerFailover(SanFault):
    """All hosts lose all paths, while the array's second controller takes over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LvmStall(SanFault):
    """A host's LVM processes stop between reading the metadata and writing their change."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeFull(SanFault):
    """The images that a host's guests write outgrow their volumes."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class KeysLost(SanFault):
    """The array forgets all keys and reservations. Until they are back, it fences no host."""


def inject_san_fault(cluster: Cluster, fault: SanFault) -> Callable[[], None] | None:
    """Inject a fault, and return the function that ends it, or None if the pool has no SAN."""
    if not cluster.san.luns:
        return None
    match fault:
        case LateWrite(host=number):
            return cluster.hosts[number - 1].initiator.request_stall.begin()
        case PathLoss(host=number, is_total=is_total):
            return cluster.hosts[number - 1].initiator.fail_paths(
                PORTALS[: None if is_total else 1]
            )
        case ControllerFailover():
            return undo_all([host.initiator.fail_paths() for host in cluster.hosts])
        case LvmStall(host=number):
            return cluster.hosts[number - 1].initiator.lvm_stall.begin()
        case VolumeFull(host=number):
            cluster.san_guests.fill_volumes(cluster.hosts[number - 1].initiator)
        case KeysLost():
            for lun in cluster.san.luns.values():
                lun.keys, lun.is_reserved, lun.has_lost_keys = {}, False, True
        case _:
            raise AssertionError(f"unknown fault {fault}")
    return lambda: None
