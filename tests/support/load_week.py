"""A model of a week in a pool whose guests have daily peaks.

The model supplies the demand of the guests and the CPUs of the hosts. The agent's smoothing and the
master's decisions are the real code. A migration takes one step.
"""

import math
from dataclasses import dataclass, field
from random import Random
from typing import Final

from host_agent.core.metrics.guest_load import LoadHistory, LoadSample, update_load
from pool_master.core.reconciler.guest_loads import decide_loads
from shared.protocol.guest_limits import LOAD_WINDOW_S
from shared.protocol.messages import GuestLoad
from shared.xenapi.refs import HostRef, derive
from tests.support.facts import GIB, MASTER, a_pool, host_ref, vm_created, vm_started
from tests.support.load import (
    HOUR_S,
    finish_migrations,
    master_context,
    pool_setting,
    ref_of,
    run_controller,
)
from tests.support.spec import Example, given

DAYS: Final = 7
DAY_S: Final = 24 * HOUR_S
STEP_S: Final = LOAD_WINDOW_S
HOSTS: Final = 5
CPUS: Final = 32
VMS: Final = 100
# The pool's highest total demand, as a fraction of its CPUs.
PEAK: Final = 0.7


@dataclass(frozen=True, slots=True, kw_only=True)
class Week:
    """The result of a week. `unmet_cpu_h` is the CPU time that guests demanded and did not get."""

    unmet_cpu_h: float
    moves_per_day: float
    events_per_vm_day: float
    reports_per_vm_day: float
    reports_per_vm_day_max: float


@dataclass(slots=True)
class _Guest:
    name: str
    uuid: str
    vcpus: int
    host: HostRef
    demands: list[float]  # in CPUs, for each step
    used_s: float = 0.0
    reports: int = 0
    bucket_full_at: float = 0.0
    history: LoadHistory = field(default_factory=LoadHistory)


def _draw_demands(random: Random, vcpus: int) -> list[float]:
    """Return a base load, a daily peak of several hours whose height varies by day, and noise."""
    base, height = random.uniform(0.02, 0.15), random.uniform(0.1, 0.9)
    peak_h, width_h = random.gauss(13, 2), random.uniform(2, 4)
    days = [random.uniform(0.5, 1.0) for _ in range(DAYS)]
    demands = []
    for step in range(int(DAYS * DAY_S / STEP_S)):
        day, at_s = divmod(step * STEP_S, DAY_S)
        peak = days[int(day)] * height * math.exp(-(((at_s / HOUR_S - peak_h) / width_h) ** 2) / 2)
        demands.append(vcpus * (base + peak) * random.uniform(0.8, 1.2))
    return demands


def _draw_guests(seed: int) -> list[_Guest]:
    """Return guests of uneven sizes, each on a random host."""
    random, guests = Random(seed), []
    for number in range(VMS):
        vcpus = random.choice((1, 1, 2, 2, 2, 4, 4, 8, 16))
        host = host_ref(random.randint(1, HOSTS))
        guests.append(
            _Guest(
                f"vm{number}",
                derive(f"vm{number}", "VM"),
                vcpus,
                host,
                _draw_demands(random, vcpus),
            )
        )
    scale = PEAK * HOSTS * CPUS / max(map(sum, zip(*(x.demands for x in guests), strict=True)))
    for guest in guests:
        guest.demands = [min(guest.vcpus, scale * demand) for demand in guest.demands]
    return guests


def _share_cpus(guests: list[_Guest], step: int) -> float:
    """Give each guest its share of its host for one step, and return the unmet demand in CPU s."""
    totals = dict.fromkeys((guest.host for guest in guests), 0.0)
    for guest in guests:
        totals[guest.host] += guest.demands[step]
    for guest in guests:
        guest.used_s += STEP_S * guest.demands[step] * min(1.0, CPUS / totals[guest.host])
    return STEP_S * sum(max(0.0, total - CPUS) for total in totals.values())


def _measure(guest: _Guest, now_s: float) -> GuestLoad:
    sample = LoadSample(at_s=now_s, times=(guest.used_s / guest.vcpus,) * guest.vcpus)
    load, guest.history, guest.bucket_full_at = update_load(
        guest.history, sample, guest.bucket_full_at
    )
    guest.reports += bool(load)
    return GuestLoad(vm_uuid=guest.uuid, incarnation=1, vcpus=guest.history.reported)


def _report(example: Example, guests: list[_Guest], now_s: float) -> int:
    """Send each host's loads to the master, and return the number of events that they cause."""
    count, now = 0, master_context(example).now
    for host in list(example.pool.hosts):
        loads = [_measure(guest, now_s) for guest in guests if guest.host == host]
        events = decide_loads(example.pool, host, loads, now)
        example.record(events, MASTER)
        count += len(events) + bool(events)  # A logged report ends with its sequence number.
    return count


def unmet_without_balancing(seed: int) -> float:
    """Return the unmet demand of the week in CPU hours if no VM moves."""
    guests = _draw_guests(seed)
    return sum(_share_cpus(guests, step) for step in range(len(guests[0].demands))) / HOUR_S


def simulate_week(seed: int) -> Week:
    """Run a week with `balance=auto`."""
    guests = _draw_guests(seed)
    example = given(
        *a_pool(HOSTS, cpu_count=CPUS, memory_total=64 * GIB), pool_setting("balance", "auto")
    )
    for guest in guests:
        vm = ref_of(guest.name)
        created = vm_created(vm, guest.uuid, name_label=guest.name, VCPUs_max=guest.vcpus)
        example.and_given(created, vm_started(vm, guest.host))
    by_name, moving, unmet_s, moves = {x.name: x for x in guests}, dict[str, HostRef](), 0.0, 0
    events = 0
    for step in range(len(guests[0].demands)):
        unmet_s += _share_cpus(guests, step)
        finish_migrations(example.after(STEP_S), is_measured=False)
        for name, host in moving.items():
            guest = by_name[name]
            guest.host, guest.history, guest.bucket_full_at = host, LoadHistory(), 0.0
        events += _report(example, guests, (step + 1) * STEP_S)
        moving = run_controller(example)
        moves += len(moving)
        example.log.clear()
    return Week(
        unmet_cpu_h=unmet_s / HOUR_S,
        moves_per_day=moves / DAYS,
        events_per_vm_day=events / VMS / DAYS,
        reports_per_vm_day=sum(guest.reports for guest in guests) / VMS / DAYS,
        reports_per_vm_day_max=max(guest.reports for guest in guests) / DAYS,
    )
