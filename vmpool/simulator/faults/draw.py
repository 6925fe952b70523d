"""Generates the random faults of a seed.

Each group of fault kinds has its own random number generator, so adding a group does not change the
other faults of existing seeds. The strings that seed the generators must not change.
"""

import random
from collections.abc import Callable
from typing import Any, Final

from shared.settings.ha_timeout import RECONNECT_MARGIN_S
from vmpool.simulator.faults.dependencies import ALL_HOSTS, FAILURES, Impairment
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.messaging import (
    STALL_TARGETS,
    STREAMS,
    EventsLost,
    LeaderChange,
    ServerCrash,
    ServerCut,
    ServerPause,
    ServerSlow,
    StreamStall,
)
from vmpool.simulator.faults.pool_restore import PoolRestore
from vmpool.simulator.faults.rewound_master import draw_rewound_master
from vmpool.simulator.faults.san import (
    ControllerFailover,
    LateWrite,
    LvmStall,
    PathLoss,
    VolumeFull,
)
from vmpool.simulator.faults.schedule import (
    Action,
    AgentCrash,
    AgentPause,
    BadDirectLinks,
    BusOutage,
    CableCut,
    ClientDrops,
    ClockDrift,
    ClockJump,
    CopyUse,
    CutOff,
    DiskFull,
    DiskLocks,
    DiskUse,
    FlakyLink,
    GuestActs,
    HomeLost,
    HostPause,
    HostRecovery,
    HypervisorHang,
    HypervisorTrouble,
    MachineCopy,
    MachineStop,
    Maintenance,
    MasterCrash,
    MasterDrift,
    MasterPause,
    MasterStop,
    MigrationTrouble,
    PeersCut,
    PeersOneWay,
    PowerCut,
    Protection,
    SlowDisk,
    Split,
    StaleLocks,
    StorageStall,
    StorageTrouble,
    SwitchOutage,
    TimeoutChanges,
    TransferTrouble,
)
from vmpool.simulator.faults.sr_rollback import draw_sr_rollback
from vmpool.simulator.faults.steering import add_triggered_faults
from vmpool.simulator.world.config import (
    ADDITIONAL_FAULTS,
    BASIC_FAULTS,
    CEPH_DISKS,
    CLOCKS,
    DEGRADED_HOSTS,
    DEPENDENCY_FAULTS,
    DISK_MOVES,
    DISK_TRANSFERS,
    FAULT_PHASE_S,
    FENCE_DEVICES,
    HOST_RECOVERY,
    INSTALLED_MACHINES,
    INSTALLED_POOL,
    LOCKS,
    MACHINE_CLONES,
    MACHINES,
    NETWORK_AND_ADMINISTRATORS,
    OPERATOR_ACTIONS,
    OUTAGES,
    PCI_DEVICES,
    PROTECTION,
    REPLICATION,
    S_PER_HOUR,
    SAN,
    SAN_FAULTS,
    SERVERS,
    SPLITS,
    STORAGE,
    TIMEOUT_CHANGES,
    TRIGGERED,
    SimulationConfig,
)

# The fault points of the simulated hypervisor. At an `.answer` point, the call takes effect but its
# response is lost.
HYPERVISOR_POINTS: Final = (
    "start",
    "start.answer",
    "pause.answer",
    "destroy",
    "destroy.answer",
    "request_shutdown.answer",
    "observe",
    "inventory",
    "migrate",
    "migrate.copy",
    "migrate.answer",
    "migrate.hand_over.arrived",
    "migrate.hand_over.lost",
    "migration_status",
    "settle_incoming",
)
MIGRATION_POINTS: Final = tuple(point for point in HYPERVISOR_POINTS if point.startswith("migrate"))
STORAGE_POINTS: Final = (
    *("suspend", "suspend.answer", "resume", "resume.answer", "discard_image"),
    *("change_device", "change_device.answer"),
    *("storage.make", "storage.delete", "storage.reserve", "storage.keep", "storage.find"),
)
TRANSFER_POINTS: Final = (
    *("storage.image_options", "storage.empty", "storage.read", *("storage.write",) * 4),
    *("disk_job", "disk_job.answer", "storage.finish_merge"),
)
DISK_MOVES_SHARE: Final = 0.5
TRANSFERS_SHARE: Final = 0.5
REPLICATION_SHARE: Final = 0.5
# Only some seeds have locks, because a lock hides the split brain that the checks detect.
LOCKS_SHARE: Final = 0.3
# When the host of a replicated VM fails, as a fraction of the fault phase. The first replicas exist
# by then.
HOST_FAILURE_AT: Final = (0.3, 0.4)
# The duration of that failure. Some hosts return before they are declared dead.
HOST_FAILURE_DURATION_S: Final = (8.0, 28.0)
# In this share of the installed pools, only one in four faults of the groups below is injected.
# Otherwise faults overlap so often that they justify almost any kill (I33).
SPARSE_SHARE: Final = 0.5
SPARSE_STEP: Final = 4
# The shares of the other faults that seeds with degraded hosts retain. No restart counts as overdue
# during such a fault.
OTHER_FAULTS_SHARES: Final = (0.0, 0.0, 0.15, 0.5)
# The duration of a dependency's fault. It may be too short for a condition, outlast only that, or
# also outlast the restart of libvirtd and the delay after a storage loss.
DEPENDENCY_FAULT_S: Final = ((0.0, 40.0), (40.0, 120.0), (120.0, 240.0), (120.0, 240.0))
# The share of those faults near whose start another host dies, and the time from that start to the
# death. In the first range, restarts begin before the pool knows of the fault.
DEATH_SHARE: Final = 0.6
DEATH_OFFSETS_S: Final = ((-25.0, 10.0), (-25.0, 10.0), (10.0, 60.0))
# The share of those faults to which an operator reacts.
RECOVERY_SHARE: Final = 0.4
# The shares of the other faults that seeds with a pool restore retain. With all faults, few
# operations would change the disks after the pool backup.
FAULTS_SHARES_WITH_RESTORE: Final = (0.0, 0.1, 0.25, 0.5)
# As fractions of the fault phase: the time of the pool backup, its age when the masters are lost,
# and the time from then until the restore.
RESTORE_PERIODS: Final = ((0.0, 0.25), (0.02, 0.35), (0.02, 0.15))
ABSENT_HOST_SHARE: Final = 0.35
CONTROLLER_FAILOVER_S_MAX: Final = 180.0
MASTER_RATES: Final = (0.99, 1.01)
GUEST_ACTIONS: Final = ("power_off", "reboot", "crash")

# For each group: the name of its random number generator, its fault kinds, and the minimum and
# maximum number of faults.
_GROUPS: Final = (
    ("faults", BASIC_FAULTS, (2, 14)),
    ("later faults", ADDITIONAL_FAULTS, (0, 4)),
    ("deeds", OPERATOR_ACTIONS, (0, 2)),
    ("splits", SPLITS, (0, 1)),
    ("machines", MACHINES, (0, 2)),
    ("servers", SERVERS, (0, 2)),
    ("storage", STORAGE[1:], (0, 1)),
    ("clocks", CLOCKS, (0, 1)),
    ("protection", PROTECTION, (0, 1)),
    ("administrators", NETWORK_AND_ADMINISTRATORS, (0, 1)),
)


def draw_faults(seed: int, config: SimulationConfig) -> tuple[Fault, ...]:
    """Return the faults and workloads of a seed, sorted by start time.

    If `config.fault_rate` is set, it determines their number. If `config.only` is not empty, only
    the entries with those numbers, counted from 1, are returned.
    """
    faults: list[Fault] = []
    for name, group, bounds in _GROUPS:
        faults += _FaultGenerator(random.Random(f"{name}/{seed}"), config, seed).draw_some(
            group, bounds
        )
    faults = _thin_out(_add_outages(faults, seed, config), seed, config)
    moves = random.Random(f"disk moves/{seed}").random() < DISK_MOVES_SHARE
    moves &= DISK_MOVES[0] in config.kinds_of(seed)
    transferring = random.Random(f"transfers/{seed}")
    transfers = transferring.random() < TRANSFERS_SHARE
    transfers &= DISK_TRANSFERS[0] in config.kinds_of(seed)
    if transfers:
        faults += _FaultGenerator(transferring, config, seed).draw_some(DISK_TRANSFERS[1:], (1, 5))
    ceph, lasts = config.has_ceph_disks(seed), config.duration_s(seed)
    if moves or transfers or ceph or "disks" in config.kinds_of(seed):
        faults.append(DiskUse(at=0.0, lasts=lasts, moves=moves, transfers=transfers, ceph=ceph))
    faults += _replication_faults(seed, config) + _lock_faults(seed, config)
    faults += _san_faults(seed, config)
    copying = random.Random(f"machine copies/{seed}")
    faults += _FaultGenerator(copying, config, seed).draw_some(MACHINE_CLONES, (0, 1))
    if config.has_triggered_faults(seed):
        faults = add_triggered_faults(faults, seed, config)
    if config.has_degraded_hosts(seed):
        faults = _add_dependency_faults(faults, seed, config)
    if config.fault_rate:
        wanted = round(config.fault_rate * config.duration_s(seed) / S_PER_HOUR)
        draw = _FaultGenerator(random.Random(f"troubles/{seed}"), config, seed)
        kinds = config.kinds_of(seed)
        others = (
            *INSTALLED_POOL,
            *FENCE_DEVICES,
            *SAN,
            *CEPH_DISKS,
            *PCI_DEVICES,
            *TRIGGERED,
            *(() if config.has_san(seed) else SAN_FAULTS),
            *DEGRADED_HOSTS,
            *(() if config.has_degraded_hosts(seed) else (*DEPENDENCY_FAULTS, *HOST_RECOVERY)),
        )
        faults = draw.draw_exactly(tuple(x for x in kinds if x not in others), wanted)
    if config.restores_pool:
        faults = _add_sr_rollback(_add_pool_restore(faults, seed, config), seed, config)
    if config.is_installed(seed):
        faults = [part for fault in faults for part in expand_to_machine(fault, seed)]
    drawn = sorted(faults, key=lambda fault: fault.at)
    return tuple(x for number, x in enumerate(drawn, 1) if not config.only or number in config.only)


def _add_outages(faults: list[Fault], seed: int, config: SimulationConfig) -> list[Fault]:
    """Return `faults` plus the random outages and HA timeout changes of this seed.

    For some of the seeds that simulate an installed pool (three machines, each with a host, a
    master and a nats-server), only every fourth entry of `faults` is retained.
    """
    rng, is_installed = random.Random(f"outages/{seed}"), config.is_installed(seed)
    if is_installed and rng.random() < SPARSE_SHARE:
        faults = faults[::SPARSE_STEP]
    draw = _FaultGenerator(rng, config, seed)
    faults = faults + draw.draw_some(OUTAGES, (1, 3) if is_installed else (0, 1))
    if config.has_installed_times(seed):
        faults += draw.draw_exactly(TIMEOUT_CHANGES, rng.randint(0, 1))
    return faults


def _thin_out(faults: list[Fault], seed: int, config: SimulationConfig) -> list[Fault]:
    """Return the operator's actions and every fourth fault, if the seed has triggered faults.

    With all faults, the pool would begin few operations for a trigger to wait for.
    """
    if not config.has_triggered_faults(seed):
        return faults
    return [x for n, x in enumerate(faults) if isinstance(x, Action) or n % SPARSE_STEP == 0]


def expand_to_machine(fault: Fault, seed: int) -> list[Fault]:
    """Return the faults that `fault` implies if host N, master N and nats-server N share a machine.

    A host's power cut or pause also crashes or pauses its master and its nats-server. A switch
    outage becomes a cable cut on every machine. Any other fault is returned alone.
    """
    when: dict[str, Any] = {"at": fault.at, "lasts": fault.lasts}
    match fault:
        case PowerCut(host=number):
            return [fault, MasterCrash(master=number, **when), ServerCrash(server=number, **when)]
        case HostPause(host=number):
            return [fault, MasterPause(master=number, **when), ServerPause(server=number, **when)]
        case SwitchOutage():
            loses_storage = random.Random(f"switch/{seed}").random() < 0.5
            numbers = range(1, INSTALLED_MACHINES + 1)
            return [CableCut(host=x, loses_storage=loses_storage, **when) for x in numbers]
        case _:
            return [fault]


def _replication_faults(seed: int, config: SimulationConfig) -> list[Fault]:
    """Return the replication workload, its consecutive host failures and its link faults.

    The result is empty for the seeds that do not test replication.
    """
    rng = random.Random(f"copies/{seed}")
    if rng.random() > REPLICATION_SHARE or REPLICATION[0] not in config.kinds_of(seed):
        return []
    duration_s, scale = config.duration_s(seed), config.time_scale(seed)
    faults: list[Fault] = [CopyUse(at=0.0, lasts=duration_s)]
    span_s = min(duration_s, FAULT_PHASE_S * scale)
    for number in range(max(1, int(duration_s / (FAULT_PHASE_S * scale)))):
        at = round((number + rng.uniform(*HOST_FAILURE_AT)) * span_s, 3)
        lasts = round(
            min(rng.uniform(*HOST_FAILURE_DURATION_S) * scale, (number + 1) * span_s - at), 3
        )
        faults.append(HomeLost(at=at, lasts=lasts, which=rng.randint(0, 99)))
    return faults + _FaultGenerator(rng, config, seed).draw_some(REPLICATION[1:], (0, 2))


def _lock_faults(seed: int, config: SimulationConfig) -> list[Fault]:
    """Return a period in which storage enforces image locks, for some seeds.

    A host whose locks become stale loses its power or its network at the same time.
    """
    rng = random.Random(f"locks/{seed}")
    if rng.random() > LOCKS_SHARE:
        return []
    faults = _FaultGenerator(rng, config, seed).draw_exactly(LOCKS, 1)
    for stale in [fault for fault in faults if isinstance(fault, StaleLocks)]:
        lasts = round(stale.lasts * rng.uniform(0.6, 1.0), 3)
        when: dict[str, Any] = {"at": stale.at, "lasts": lasts, "host": stale.host}
        faults.append(rng.choice((PowerCut(**when), CableCut(loses_storage=True, **when))))
    return faults


def _san_faults(seed: int, config: SimulationConfig) -> list[Fault]:
    """Return the faults of the SAN, if the seed has one.

    A host whose requests or LVM processes hang soon loses its network or its agent too. That fault
    ends before or after the hang, so that the host returns with and without stale I/O.
    """
    if not config.has_san(seed):
        return []
    rng = random.Random(f"san faults/{seed}")
    faults = _FaultGenerator(rng, config, seed).draw_some(SAN_FAULTS, (1, 4))
    for hang in [fault for fault in faults if isinstance(fault, LateWrite | LvmStall)]:
        at = round(hang.at + min(rng.uniform(0.0, 4.0), hang.lasts), 3)
        lasts = round(min(hang.lasts * rng.uniform(0.6, 1.2), config.duration_s(seed) - at), 3)
        when: dict[str, Any] = {"at": at, "lasts": max(lasts, 0.0), "host": hang.host}
        faults.append(rng.choice((CableCut(**when), CableCut(**when), AgentCrash(**when))))
    return faults


def _add_pool_restore(faults: list[Fault], seed: int, config: SimulationConfig) -> list[Fault]:
    """Return the disk workload and a part of the other `faults`, plus a restore of the pool.

    Sometimes a host loses its power between the backup and the restore, and returns after it.
    """
    rng, duration_s = random.Random(f"pool restore/{seed}"), config.duration_s(seed)
    share = rng.choice(FAULTS_SHARES_WITH_RESTORE)
    workloads = DiskUse | CopyUse if rng.random() < REPLICATION_SHARE else DiskUse
    faults = [x for x in faults if isinstance(x, workloads) or rng.random() < share]
    at, age_s, downtime_s = (round(rng.uniform(*x) * duration_s, 3) for x in RESTORE_PERIODS)
    lasts = round(age_s + downtime_s, 3)
    loss = PoolRestore(at=at, lasts=lasts, downtime_s=downtime_s, declares_dead=rng.random() < 0.5)
    faults.append(draw_rewound_master(loss, seed, config.hosts) if config.rewinds_masters else loss)
    if rng.random() < ABSENT_HOST_SHARE:
        off_at, on_at = rng.uniform(at, at + lasts), rng.uniform(at + lasts, duration_s)
        when: dict[str, Any] = {"at": round(off_at, 3), "lasts": round(on_at - off_at, 3)}
        faults.append(PowerCut(host=rng.randint(1, config.hosts), **when))
    return faults


def _add_sr_rollback(faults: list[Fault], seed: int, config: SimulationConfig) -> list[Fault]:
    """Return `faults` with the rollback of an SR, if that is configured.

    Replication is then left out, because its checks expect that no SR loses an image.
    """
    if not config.rolls_back_srs:
        return faults
    omitted = CopyUse | PoolRestore if config.keeps_log else CopyUse
    rollback = draw_sr_rollback(seed, config.duration_s(seed))
    return [*(x for x in faults if not isinstance(x, omitted)), rollback]


def _add_dependency_faults(faults: list[Fault], seed: int, config: SimulationConfig) -> list[Fault]:
    """Return the workloads and a part of the other `faults`, plus faults of hosts' dependencies.

    Such a fault may come with the death of another host, and with an operator's recovery of the
    degraded host.
    """
    rng, kinds = random.Random(f"dependencies/{seed}"), config.kinds_of(seed)
    draw, share = _FaultGenerator(rng, config, seed), rng.choice(OTHER_FAULTS_SHARES)
    faults = [x for x in faults if isinstance(x, DiskUse | CopyUse) or rng.random() < share]
    drawn = draw.draw_some(DEPENDENCY_FAULTS[:-1], (1, 2))
    if config.has_san(seed):
        drawn = drawn[1:] + draw.draw_some(DEPENDENCY_FAULTS[-1:], (1, 1))
    for fault in drawn:
        assert isinstance(fault, Impairment | HypervisorHang | PathLoss), fault
        if rng.random() < DEATH_SHARE and "power-cut" in kinds:
            at = fault.at + min(rng.uniform(*rng.choice(DEATH_OFFSETS_S)), fault.lasts)
            at = round(max(at, fault.at / 2), 3)
            lasts = round(min(rng.uniform(*DEPENDENCY_FAULT_S[-1]), draw.scenario_s - at), 3)
            others = [x for x in range(1, draw.hosts + 1) if x != fault.host] or [fault.host]
            faults.append(PowerCut(at=at, lasts=lasts, host=rng.choice(others)))
        if rng.random() < RECOVERY_SHARE and HOST_RECOVERY[0] in kinds:
            at = round(fault.at + rng.uniform(0.0, fault.lasts), 3)
            host = _random_host(draw) if fault.host == ALL_HOSTS else fault.host
            faults.append(HostRecovery(at=at, host=host, fences=_coin_flip(draw)))
    return faults + drawn


class _FaultGenerator:
    """Draws faults for one seed from one random number generator."""

    def __init__(self, rng: random.Random, config: SimulationConfig, seed: int) -> None:
        self.rng = rng
        self.scenario_s = config.duration_s(seed)
        self.time_scale = config.time_scale(seed)
        self.timeout_s = config.ha_timeout_s(seed)
        self.hosts = config.hosts
        self.masters = config.masters_of(seed)
        self._kinds = config.kinds_of(seed)
        # The fields of the fault that is being drawn.
        self.drawn_fields: dict[str, Any] = {}

    def draw_some(self, kinds: tuple[str, ...], bounds: tuple[int, int]) -> list[Fault]:
        """Draw a random number of faults of these kinds, or none if all the kinds are disabled.

        `bounds` is the minimum and maximum number for a run of the default length. Longer runs get
        proportionally more faults.
        """
        count = self.rng.randint(*bounds) * max(
            self.scenario_s / (FAULT_PHASE_S * self.time_scale), 1.0
        )
        return self.draw_exactly(kinds, round(count))

    def draw_exactly(self, kinds: tuple[str, ...], count: int) -> list[Fault]:
        """Draw `count` faults of these kinds, or none if all the kinds are disabled."""
        wanted = [FAULT_KINDS[kind] for kind in kinds if kind in self._kinds]
        return [self._draw_one(wanted) for _ in range(count)] if wanted else []

    def _draw_one(self, kinds: list[FaultKind]) -> Fault:
        rng = self.rng
        at = round(rng.uniform(0.0, self.scenario_s * 0.9), 3)
        longest = rng.choice((0.5, 3.0, 12.0, 30.0)) * self.time_scale
        lasts = round(min(rng.uniform(0.0, longest), self.scenario_s - at), 3)
        kind = rng.choices(kinds, [kind.weight for kind in kinds])[0]
        self.drawn_fields = {"at": at, "lasts": lasts}
        for name, spec in kind.fields.items():
            if isinstance(spec, tuple):
                self.drawn_fields[name] = rng.choice(spec)
            else:
                self.drawn_fields[name] = spec(self) if callable(spec) else spec
        return kind.fault(**self.drawn_fields)


class FaultKind:
    """A kind of fault, with its relative frequency (`weight`) within its group.

    The `fields` are drawn in order. Each one is a tuple to choose from, a function of the
    generator, or a constant.
    """

    def __init__(self, weight: int, fault: Callable[..., Fault], /, **fields: Any) -> None:
        self.weight, self.fault, self.fields = weight, fault, fields


def _random_master(draw: _FaultGenerator) -> int:
    return draw.rng.randint(1, draw.masters)


def _random_host(draw: _FaultGenerator) -> int:
    return draw.rng.randint(1, draw.hosts)


def _random_host_or_master(draw: _FaultGenerator) -> str:
    names = [f"master{n}" for n in range(1, draw.masters + 1)]
    return draw.rng.choice(names + [f"host{n}" for n in range(1, draw.hosts + 1)])


def _random_server(draw: _FaultGenerator) -> int:
    return draw.rng.randint(1, 3)


def _coin_flip(draw: _FaultGenerator) -> bool:
    return draw.rng.random() < 0.5


def _remaining_time(draw: _FaultGenerator) -> float:
    """Return the seconds from the current fault's start to the end of the fault phase."""
    return draw.scenario_s - float(draw.drawn_fields["at"])


def _duration_near_timeout(draw: _FaultGenerator) -> float:
    """Return a random duration that tests the HA timeout.

    It is well below the timeout, just below it, just above it, or long enough for a failover. It
    never extends beyond the fault phase.
    """
    timeout_s = draw.timeout_s
    fence_s = timeout_s + RECONNECT_MARGIN_S
    ranges = (
        (0.0, timeout_s),
        (timeout_s - 2.0, timeout_s),
        (timeout_s, fence_s + 5.0),
        (fence_s + 5.0, fence_s + 25.0),
    )
    return round(min(draw.rng.uniform(*draw.rng.choice(ranges)), _remaining_time(draw)), 3)


def _duration_of_failover(draw: _FaultGenerator) -> float:
    """Return the duration of a controller failover, within the fault phase."""
    return round(min(draw.rng.uniform(0.0, CONTROLLER_FAILOVER_S_MAX), _remaining_time(draw)), 3)


def _duration_beyond_timeout(draw: _FaultGenerator) -> float:
    """Return a random duration that is long enough for a failover, within the fault phase."""
    fence_s = draw.timeout_s + RECONNECT_MARGIN_S
    return round(min(fence_s + draw.rng.uniform(0.0, 30.0), _remaining_time(draw)), 3)


def _early_start(draw: _FaultGenerator) -> float:
    """Return 60 % of the start time that was drawn, to leave enough time for a failover."""
    return round(float(draw.drawn_fields["at"]) * 0.6, 3)


def _first_quarter(draw: _FaultGenerator) -> float:
    """Return a quarter of the start time that was drawn."""
    return round(float(draw.drawn_fields["at"]) / 4, 3)


def _duration_of_dependency_fault(draw: _FaultGenerator) -> float:
    """Return a duration in one of the ranges DEPENDENCY_FAULT_S, within the fault phase."""
    lasts = draw.rng.uniform(*draw.rng.choice(DEPENDENCY_FAULT_S))
    return round(min(lasts, _remaining_time(draw)), 3)


FAULT_KINDS: Final = {
    "cut-off": FaultKind(
        3,
        lambda way, **others: CutOff(up=way != "down", down=way != "up", **others),
        way=("both", "up", "down"),
        who=_random_host_or_master,
    ),
    "flaky-link": FaultKind(
        3,
        FlakyLink,
        who=_random_host_or_master,
        loss=(0.0, 0.02, 0.2),
        duplication=(0.0, 0.1, 0.5),
        delay_s_max=(0.01, 0.5, 4.0),
    ),
    "bus-outage": FaultKind(2, BusOutage),
    "master-crash": FaultKind(
        3, MasterCrash, loses_records=(0, 0, 1, 5, 1_000), master=_random_master
    ),
    "master-stop": FaultKind(1, MasterStop, master=_random_master),
    "master-pause": FaultKind(2, MasterPause, master=_random_master),
    "agent-crash": FaultKind(3, AgentCrash, host=_random_host),
    "agent-pause": FaultKind(2, AgentPause, host=_random_host),
    "power-cut": FaultKind(2, PowerCut, host=_random_host),
    "peers-cut": FaultKind(1, PeersCut, host=_random_host),
    "hypervisor-trouble": FaultKind(
        2, HypervisorTrouble, point=HYPERVISOR_POINTS, chance=(0.1, 0.5, 1.0)
    ),
    "guest-acts": FaultKind(2, GuestActs, lasts=0.0, act=GUEST_ACTIONS, which=tuple(range(100))),
    "client-drops": FaultKind(1, ClientDrops, share=(0.05, 0.3)),
    "clock-jump": FaultKind(
        3, ClockJump, by_s=(-3_600.0, -30.0, -1.5, 1.5, 30.0, 3_600.0), master=_random_master
    ),
    "slow-disk": FaultKind(3, SlowDisk, flush_s=(0.05, 0.5, 3.0), who=_random_host_or_master),
    "stream-stall": FaultKind(3, StreamStall, stream=STALL_TARGETS),
    "events-lost": FaultKind(1, EventsLost, count=(1, 20, 150)),
    "migration-trouble": FaultKind(4, MigrationTrouble, point=MIGRATION_POINTS, chance=(0.3, 1.0)),
    "maintenance": FaultKind(
        1, Maintenance, host=_random_host, batch_size=(0, 1, 2), cancels=_coin_flip
    ),
    "split": FaultKind(2, Split, master=_random_master, host=_random_host),
    "host-pause": FaultKind(2, HostPause, host=_random_host),
    "hypervisor-hang": FaultKind(2, HypervisorHang, host=_random_host),
    "disk-full": FaultKind(2, DiskFull, who=_random_host_or_master),
    "peers-one-way": FaultKind(1, PeersOneWay, host=_random_host, other=_random_host),
    "clock-drift": FaultKind(2, ClockDrift, rate=(0.97, 0.999, 1.001, 1.03), host=_random_host),
    "server-crash": FaultKind(
        3,
        ServerCrash,
        storing=("", "", "log", "log", "leader"),
        cleanly=lambda draw: not draw.drawn_fields["storing"] and _coin_flip(draw),
        server=_random_server,
    ),
    "server-pause": FaultKind(1, ServerPause, server=_random_server),
    "server-cut": FaultKind(2, ServerCut, server=_random_server),
    "server-slow": FaultKind(1, ServerSlow, lag_s=(0.05, 0.5, 3.0), server=_random_server),
    "leader-change": FaultKind(1, LeaderChange, lasts=0.0, stream=STREAMS),
    "disks": FaultKind(2, DiskUse),
    "master-drift": FaultKind(1, MasterDrift, rate=MASTER_RATES, master=_random_master),
    "storage-trouble": FaultKind(2, StorageTrouble, point=STORAGE_POINTS, chance=(0.3, 1.0)),
    "disk-moves": FaultKind(1, DiskUse, moves=True),
    "disk-transfers": FaultKind(1, DiskUse, transfers=True),
    "ceph-disks": FaultKind(1, DiskUse, ceph=True),
    "transfer-trouble": FaultKind(1, TransferTrouble, point=TRANSFER_POINTS, chance=(0.3, 1.0)),
    # Start early, so that faults at any time can coincide with changes to the set of protected VMs.
    "protection": FaultKind(
        1, Protection, at=lambda draw: draw.drawn_fields["at"] / 4, lasts=_remaining_time
    ),
    "machine-stop": FaultKind(2, MachineStop, host=_random_host),
    "switch-outage": FaultKind(1, SwitchOutage),
    "copies": FaultKind(1, CopyUse),
    "direct-links": FaultKind(1, BadDirectLinks, piece_s=(0.0, 0.5, 5.0)),
    "machine-copy": FaultKind(1, MachineCopy, is_noticed=_coin_flip, host=_random_host),
    "cable-cut": FaultKind(
        3,
        CableCut,
        at=_early_start,
        lasts=_duration_near_timeout,
        loses_storage=_coin_flip,
        host=_random_host,
    ),
    "storage-stall": FaultKind(
        1, StorageStall, at=_early_start, lasts=_duration_near_timeout, host=_random_host
    ),
    "disk-locks": FaultKind(1, DiskLocks, at=0.0, lasts=_remaining_time),
    "stale-locks": FaultKind(
        2,
        StaleLocks,
        at=_first_quarter,
        lasts=_remaining_time,
        host=_random_host,
    ),
    "late-write": FaultKind(
        4, LateWrite, at=_early_start, lasts=_duration_beyond_timeout, host=_random_host
    ),
    "path-loss": FaultKind(
        3, PathLoss, lasts=_duration_near_timeout, is_total=(True, True, False), host=_random_host
    ),
    "controller-failover": FaultKind(1, ControllerFailover, lasts=_duration_of_failover),
    "lvm-stall": FaultKind(
        3, LvmStall, at=_early_start, lasts=_duration_beyond_timeout, host=_random_host
    ),
    "volume-full": FaultKind(1, VolumeFull, lasts=0.0, host=_random_host),
    "timeout-changes": FaultKind(1, TimeoutChanges, at=_early_start, lasts=_remaining_time),
    "impairment": FaultKind(
        8,
        lambda broken, **others: Impairment(component=broken[0], failure=broken[1], **others),
        at=_first_quarter,
        lasts=_duration_of_dependency_fault,
        broken=tuple((x, failure) for x, failures in FAILURES.items() for failure in failures),
        host=lambda draw: draw.rng.randint(ALL_HOSTS, draw.hosts),
    ),
    "deadlock": FaultKind(
        1,
        HypervisorHang,
        at=_first_quarter,
        lasts=_duration_of_dependency_fault,
        is_killable=True,
        host=_random_host,
    ),
    "storage-loss": FaultKind(
        1, PathLoss, at=_first_quarter, lasts=_duration_of_dependency_fault, host=_random_host
    ),
    "host-recovery": FaultKind(1, HostRecovery, lasts=0.0, fences=_coin_flip, host=_random_host),
}
