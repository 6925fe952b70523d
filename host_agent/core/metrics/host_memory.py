"""Calculates the memory of a host that the pool must not offer to VMs.

This overhead has two parts. The host reserve is a constant. Half of it covers the idle kernel and
the pool's services, and the other half is headroom for their peaks. Unmanaged memory is whatever
else is in use outside the pool's guests: other programs, the minimum of the ZFS ARC, huge pages,
and domains that the pool does not manage.

Every change of the overhead is an event, and changes the failover plan. The measured usage is
therefore rounded up to a coarse step, and counts only after it has lasted.

The ZFS ARC shrinks on demand. If the allocatable memory shrinks, guests keep their place, also
across a reboot. Hosts that share a kernel, as in the lab, each offer the whole machine. An OOM kill
is recognized by its PID in the kernel's log, because libvirt reports a crash and removes the cgroup
with its counters.

See docs/design/placement.md#memory.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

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


class _Sample(NamedTuple):
    """The usage at one time, rounded up to the step: as measured, and with half a step added."""

    at_s: float
    needed: int
    with_margin: int


@dataclass(frozen=True, slots=True)
class SustainedUsage:
    """The lasting memory usage outside guests, beyond the half of the reserve that is meant for it.

    Attributes:
        amount: the usage in bytes, as a multiple of the step; None before the first reading.
        samples: the readings that span the last RELEASE_DELAY_S, oldest first.
        is_short: whether memory was low or full at the last reading.
    """

    amount: int | None = None
    samples: tuple[_Sample, ...] = ()
    is_short: bool = False

    @property
    def is_growing(self) -> bool:
        """Whether the last reading exceeds the amount, but has not lasted yet."""
        return self.amount is not None and self.samples[-1].needed > self.amount

    def with_reading(self, reading: MemoryReading, reserve: int, *, now: float) -> SustainedUsage:
        """Return the state after a reading at the monotonic time `now`.

        The amount rises to the lowest usage of the last GROWTH_DELAY_S. It falls to the highest
        usage of the last RELEASE_DELAY_S, plus half a step. It falls immediately when a shortage has
        ended: the host would otherwise refuse all VMs long after a runaway process was killed.
        """
        step = step_of(reading.total)
        excess = reading.total - reading.available - reading.guests - reserve // 2
        needed, with_margin = (max(0, -(-x // step)) * step for x in (excess, excess + step // 2))
        is_short = memory_shortage(reading.total, reading.available, previous=None) is not None
        samples = _spanning((*self.samples, _Sample(now, needed, with_margin)), RELEASE_DELAY_S)
        if self.is_short and not is_short:
            samples = samples[-1:]
        floor = min(x.needed for x in _spanning(samples, GROWTH_DELAY_S))
        ceiling = max(x.with_margin for x in samples)
        return SustainedUsage(min(max(self.amount or 0, floor), ceiling), samples, is_short)


def _spanning(samples: tuple[_Sample, ...], duration_s: float) -> tuple[_Sample, ...]:
    """Return the fewest latest samples that span this duration, or all if they span less."""
    older = sum(x.at_s <= samples[-1].at_s - duration_s for x in samples)
    return samples[max(0, older - 1) :]
