"""Calculates the memory of a host that the pool must not offer to VMs (ADR 114).

This overhead has two parts. The host reserve is a constant. Half of it covers the idle kernel and
the pool's services, and the other half is headroom for their peaks. Unmanaged memory is whatever
else is in use outside the pool's guests: other programs, the ZFS ARC, huge pages, and domains that
the pool does not manage.

Every change of the overhead is an event, and changes the failover plan. The measured usage is
therefore rounded up to a coarse step, and counts only after it has lasted.
"""

import math
from dataclasses import dataclass, replace
from typing import Final

from host_agent.core.metrics.shortages import shortage
from shared.hardware.host_conditions import Failure

MIB: Final = 1 << 20
# For the kernel, libvirt, the agent and QEMU's tools.
BASE_RESERVE_BYTES: Final = 1024 * MIB
# The kernel's page descriptors, caches and free-page watermarks grow with the machine.
SIZE_DIVISOR: Final = 64
# Every master can become the leader, whose machine also runs the job workers.
MASTER_RESERVE_BYTES: Final = 1024 * MIB
NATS_RESERVE_BYTES: Final = 256 * MIB
# A small machine has few guests, so its services need less.
RESERVE_DIVISOR_MIN: Final = 4
STEP_BYTES_MIN: Final = 256 * MIB
STEP_DIVISOR: Final = 128
GROWTH_DELAY_S: Final = 30.0
RELEASE_DELAY_S: Final = 600.0
# Memory is low or full if less than this part of a plain host's default reserve is available.
LOW_DIVISOR: Final = 4
FULL_DIVISOR: Final = 16


def default_reserve(total: int, *, has_master: bool, has_nats_server: bool) -> int:
    """Return the host reserve of a machine with `total` bytes of memory, in bytes."""
    roles = MASTER_RESERVE_BYTES * has_master + NATS_RESERVE_BYTES * has_nats_server
    reserve = min(BASE_RESERVE_BYTES + total // SIZE_DIVISOR + roles, total // RESERVE_DIVISOR_MIN)
    return reserve // MIB * MIB


def step_of(total: int) -> int:
    """Return the bytes to which usage is rounded up on a machine with `total` bytes of memory."""
    return max(STEP_BYTES_MIN, total // STEP_DIVISOR // MIB * MIB)


def memory_shortage(total: int, available: int, *, previous: Failure | None) -> Failure | None:
    """Return whether a machine's memory is FULL or LOW, given the previous result."""
    reserve = default_reserve(total, has_master=False, has_nats_server=False)
    return shortage(available, previous, low=reserve // LOW_DIVISOR, full=reserve // FULL_DIVISOR)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryReading:
    """One measurement of a machine's memory, in bytes.

    Attributes:
        available: the kernel's estimate of the memory that is available without swapping.
        guests: the resident memory of all guests, whether the pool manages them or not.
        unmanaged_domains: the configured size of the running guests that the pool does not manage.
            They can use all of it at any time.
    """

    total: int
    available: int
    guests: int = 0
    unmanaged_domains: int = 0


@dataclass(frozen=True, slots=True)
class SustainedUsage:
    """The lasting memory usage outside guests, beyond the half of the reserve that is meant for it.

    Attributes:
        amount: the usage in bytes, as a multiple of the step; None before the first reading.
        candidate: the value closest to `amount` that all readings have reached since `since_s`.
        is_short: whether memory was low or full at the last reading.
    """

    amount: int | None = None
    candidate: int = 0
    since_s: float = math.inf
    is_short: bool = False

    def with_reading(self, reading: MemoryReading, reserve: int, *, now: float) -> "SustainedUsage":
        """Return the state after a reading at the monotonic time `now`.

        The amount rises after GROWTH_DELAY_S. It falls after RELEASE_DELAY_S, and only if the usage
        is at least half a step below the lower value. It falls immediately when a shortage has
        ended: the host would otherwise refuse all VMs long after a runaway process was killed.
        """
        is_short = memory_shortage(reading.total, reading.available, previous=None) is not None
        release_delay_s = 0.0 if self.is_short and not is_short else RELEASE_DELAY_S
        return replace(self._advance(reading, reserve, now, release_delay_s), is_short=is_short)

    def _advance(
        self, reading: MemoryReading, reserve: int, now: float, release_delay_s: float
    ) -> "SustainedUsage":
        step = step_of(reading.total)
        excess = reading.total - reading.available - reading.guests - reserve // 2
        needed, with_margin = (max(0, -(-x // step)) * step for x in (excess, excess + step // 2))
        if self.amount is None:
            return SustainedUsage(needed)
        is_pending = self.since_s <= now
        if needed > self.amount:
            continues, delay_s = is_pending and self.candidate > self.amount, GROWTH_DELAY_S
            candidate = min(needed, self.candidate) if continues else needed
        elif with_margin < self.amount:
            continues, delay_s = is_pending and self.candidate < self.amount, release_delay_s
            candidate = max(with_margin, self.candidate) if continues else with_margin
        else:
            return SustainedUsage(self.amount)
        since_s = self.since_s if continues else now
        if now - since_s >= delay_s:
            return SustainedUsage(candidate)
        return replace(self, candidate=candidate, since_s=since_s)
