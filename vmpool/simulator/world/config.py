"""The configuration of a simulation, which is everything except its seed.

The same seed and configuration produce the same event log, bit for bit.
"""

import random
import shlex
from dataclasses import dataclass
from typing import Final

from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT, TIMEOUT_S_MIN

FAULT_PHASE_S: Final = 40.0
# The time that the loss of the masters and the restore of the pool add to the fault phase.
RESTORE_S: Final = 30.0
S_PER_HOUR: Final = 3_600.0
# The fault kinds, in groups. Adding a group does not change the faults that existing seeds draw
# from the other groups.
BASIC_FAULTS: Final = (
    "cut-off",
    "flaky-link",
    "bus-outage",
    "master-crash",
    "master-stop",
    "master-pause",
    "agent-crash",
    "agent-pause",
    "power-cut",
    "peers-cut",
    "hypervisor-trouble",
    "guest-acts",
    "client-drops",
)
ADDITIONAL_FAULTS: Final = (
    "clock-jump",
    "slow-disk",
    "stream-stall",
    "events-lost",
    "migration-trouble",
)
# Operator actions rather than faults.
OPERATOR_ACTIONS: Final = ("maintenance",)
# Network partitions.
SPLITS: Final = ("split",)
MACHINES: Final = ("host-pause", "hypervisor-hang", "disk-full", "peers-one-way", "clock-drift")
# Faults of single nats-servers, and changes of a stream's leader.
SERVERS: Final = ("server-crash", "server-pause", "server-cut", "server-slow", "leader-change")
# A workload that uses disks, and storage faults.
STORAGE: Final = ("disks", "storage-trouble")
CLOCKS: Final = ("master-drift",)
# In half of the seeds, the disk workload also migrates disks.
DISK_MOVES: Final = ("disk-moves",)
# In half of the seeds, a second client imports and exports disks, and these transfers can fail.
DISK_TRANSFERS: Final = ("disk-transfers", "transfer-trouble")
# In half of the seeds, an operator changes which VMs are protected.
PROTECTION: Final = ("protection",)
# An administrator shuts down a machine, or the network switch fails.
NETWORK_AND_ADMINISTRATORS: Final = ("machine-stop", "switch-outage")
# In half of the seeds, a client has replicated VMs, and one of their hosts fails. The links on
# which hosts send replicas can be slow or broken.
REPLICATION: Final = ("copies", "direct-links")
# In some seeds, most faults wait for moments that are so short that chance rarely hits one.
TRIGGERED: Final = ("triggered",)
# A machine boots from a clone of another machine's disk.
MACHINE_CLONES: Final = ("machine-copy",)
# A machine loses its network, or the storage of one host stalls.
OUTAGES: Final = ("cable-cut", "storage-stall")
# Storage enforces image locks, and may retain the locks of a failed host.
LOCKS: Final = ("disk-locks", "stale-locks")
# In half of the seeds that obey the HA timeout, an operator changes it.
TIMEOUT_CHANGES: Final = ("timeout-changes",)
# Some seeds use the topology and the lease times of an installed pool.
INSTALLED_POOL: Final = ("installed-pool",)
# In some seeds, the hosts have fence devices.
FENCE_DEVICES: Final = ("fence-devices",)
# In some seeds, the disks are on a SAN, which has these faults.
SAN: Final = ("san",)
SAN_FAULTS: Final = ("late-write", "path-loss", "controller-failover", "lvm-stall", "volume-full")
# In some seeds, the dependencies of live hosts are broken for minutes, and an operator recovers hosts.
DEGRADED_HOSTS: Final = ("degraded-hosts",)
DEPENDENCY_FAULTS: Final = ("impairment", "deadlock", "storage-loss")
HOST_RECOVERY: Final = ("host-recovery",)
# In some seeds, the disk workload also has a Ceph SR, and clones VMs.
CEPH_DISKS: Final = ("ceph-disks",)
# In some seeds, the hosts have PCI devices, for which the VMs compete.
PCI_DEVICES: Final = ("pci-devices",)
# Swarm testing enables a random half of the kinds for each seed. Some bugs need several faults of
# one kind, which is rare if all kinds are enabled.
SWARM: Final = "swarm"
KINDS: Final = (
    *BASIC_FAULTS,
    *ADDITIONAL_FAULTS,
    *OPERATOR_ACTIONS,
    *SPLITS,
    *MACHINES,
    *SERVERS,
    *STORAGE,
    *CLOCKS,
    *DISK_MOVES,
    *DISK_TRANSFERS,
    *PROTECTION,
    *NETWORK_AND_ADMINISTRATORS,
    *REPLICATION,
    *TRIGGERED,
    *MACHINE_CLONES,
    *OUTAGES,
    *TIMEOUT_CHANGES,
    *INSTALLED_POOL,
    *FENCE_DEVICES,
    *LOCKS,
    *SAN,
    *SAN_FAULTS,
    *DEGRADED_HOSTS,
    *DEPENDENCY_FAULTS,
    *HOST_RECOVERY,
    *CEPH_DISKS,
    *PCI_DEVICES,
)
INSTALLED_MACHINES: Final = 3
RESERVATIONS_SHARE: Final = 0.75
PCI_SHARE: Final = 0.3
TRIGGERED_SHARE: Final = 0.5
DEGRADED_SHARE: Final = 0.2
DEGRADED_SAN_SHARE: Final = 0.4
# A run with degraded hosts is long enough for a condition to begin, for the agent to restart
# libvirtd or for the delay after a storage loss to pass, and for an overdue restart to be noticed.
DEGRADED_TIME_SCALE: Final = 6
# The run and the faults of an installed or real pool are lengthened by their own length for each
# such period of the HA timeout, so that failovers still happen.
TIME_SCALE_PERIOD_S: Final = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulationConfig:
    """The size of a simulated pool, and the number, kinds and duration of its faults.

    Attributes:
        masters: The number of masters, or 0 for one to three depending on the seed.
        vms: The number of VMs up to which clients create new ones, or that a generated pool has.
        fault_phase_s: The duration of the fault phase.
        kinds: The names of the enabled fault kinds, or `(SWARM,)` for a random half per seed.
        log: An exported log, a savepoint file or a log replica to start from, or "".
        log_timeout_s: The HA timeout of the pool in `log`.
        is_protected: Whether HA is enabled and protects every VM.
        uses_san: Whether every seed has an SR on a SAN. With `log`, whether that pool has one.
        restores_pool: Whether every seed loses all masters, and restores an older pool backup.
        rewinds_masters: With `restores_pool`, the masters start from older images instead.
        rolls_back_srs: With `restores_pool`, an SR is also replaced by an earlier copy.
        keeps_log: With `restores_pool`, only its workload runs, and the masters are not lost.
        backup_workers: With `restores_pool`, the clients that back up VMs at once, even one VM.
        installs_vms: Whether further clients install and uninstall VMs.
        moves_vms: Whether further clients move VMs with local disks between hosts.
        operations: The total client operations per hour, or 0 for the default pace. If it is set
            and `log` is not, the pool starts with generated VMs.
        fault_rate: The faults per hour, or 0 for the default number.
        only: The numbers of the seed's faults to inject, counted from 1. Empty means all.
    """

    hosts: int = 3
    masters: int = 0
    vms: int = 6
    fault_phase_s: float = FAULT_PHASE_S
    kinds: tuple[str, ...] = KINDS
    log: str = ""
    log_timeout_s: int = TIMEOUT_S_DEFAULT
    is_protected: bool = False
    uses_san: bool = False
    restores_pool: bool = False
    rewinds_masters: bool = False
    rolls_back_srs: bool = False
    keeps_log: bool = False
    backup_workers: int = 1
    installs_vms: bool = False
    moves_vms: bool = False
    operations: int = 0
    fault_rate: int = 0
    only: tuple[int, ...] = ()

    @property
    def is_populated(self) -> bool:
        """Whether the pool starts with generated VMs, which is the case if `operations` is set."""
        return bool(self.operations)

    def kinds_of(self, seed: int) -> tuple[str, ...]:
        """Return the fault kinds that are enabled for a seed."""
        if self.kinds != (SWARM,):
            return self.kinds
        rng = random.Random(f"swarm/{seed}")
        return tuple(kind for kind in KINDS if rng.random() < 0.5)

    def masters_of(self, seed: int) -> int:
        """Return the number of masters for a seed.

        An installed pool has three. Otherwise the result is `masters` or, if that is 0, one to
        three.
        """
        if self.is_installed(seed):
            return INSTALLED_MACHINES
        return self.masters or {0: 1, 4: 1, 7: 3}.get(seed % 8, 2)

    def is_installed(self, seed: int) -> bool:
        """Return whether a seed simulates an installed pool of three machines.

        Each machine has a host, a master and a nats-server. Two seeds in five do so, unless the
        configuration specifies a different pool.
        """
        fits = self.hosts == INSTALLED_MACHINES and self.masters in {0, INSTALLED_MACHINES}
        is_new = not (self.log or self.is_populated)
        return fits and is_new and seed % 5 in {2, 4} and INSTALLED_POOL[0] in self.kinds_of(seed)

    def has_degraded_hosts(self, seed: int) -> bool:
        """Return whether a seed has a long run with faults of its hosts' dependencies.

        One new pool in five has, provided that the kind "degraded-hosts" is enabled, and that the
        pool is not restored.
        """
        is_new = not (self.log or self.is_populated or self.restores_pool)
        is_drawn = random.Random(f"degraded hosts/{seed}").random() < DEGRADED_SHARE
        return is_new and is_drawn and DEGRADED_HOSTS[0] in self.kinds_of(seed)

    def has_installed_times(self, seed: int) -> bool:
        """Return whether a seed uses the lease times of production, which obey the HA timeout.

        All installed and real pools, those with degraded hosts, and half of the other seeds do. In
        the rest, hosts self-fence as soon as their lease expires, so that a short run has many
        failovers.
        """
        is_long = bool(self.log) or self.is_installed(seed) or self.has_degraded_hosts(seed)
        return is_long or seed % 16 >= 8

    def has_fence_devices(self, seed: int) -> bool:
        """Return whether a seed's hosts have fence devices.

        Every third seed has them, provided that the kind "fence-devices" is enabled. A real pool
        has only its own.
        """
        return not self.log and seed % 3 == 0 and FENCE_DEVICES[0] in self.kinds_of(seed)

    def has_ceph_disks(self, seed: int) -> bool:
        """Return whether the disk workload of a seed creates a Ceph SR.

        One new pool in seven has one, unless it has a SAN. Without the kind "disks", all have one.
        """
        kinds = self.kinds_of(seed)
        is_possible = not (self.log or self.is_populated or self.has_san(seed))
        return is_possible and CEPH_DISKS[0] in kinds and (seed % 7 == 6 or "disks" not in kinds)

    def has_ceph_guests(self, seed: int) -> bool:
        """Return whether guests with disks in Ceph are running when a seed's faults begin."""
        return self.has_ceph_disks(seed) and (seed % 7 == 6 or self.restores_pool)

    def has_san(self, seed: int) -> bool:
        """Return whether a seed's pool has an SR on a SAN.

        Without `uses_san`, one new pool in eleven has one, provided that the kind "san" is enabled.
        So do two in five of the other pools with degraded hosts.
        """
        is_new = not (self.log or self.is_populated)
        is_drawn = seed % 11 == 10 or (
            self.has_degraded_hosts(seed)
            and random.Random(f"degraded san/{seed}").random() < DEGRADED_SAN_SHARE
        )
        return self.uses_san or (is_new and is_drawn and SAN[0] in self.kinds_of(seed))

    def has_pci_devices(self, seed: int) -> bool:
        """Return whether a seed's hosts have PCI devices.

        Three in ten of the new pools without a SAN or degraded hosts have them, provided that the
        kind "pci-devices" is enabled.
        """
        is_special = self.log or self.is_populated or self.has_san(seed)
        is_drawn = random.Random(f"pci devices/{seed}").random() < PCI_SHARE
        is_plain = not (is_special or self.has_degraded_hosts(seed))
        return is_plain and is_drawn and PCI_DEVICES[0] in self.kinds_of(seed)

    def has_triggered_faults(self, seed: int) -> bool:
        """Return whether a seed has faults that wait for a state of the pool.

        Half of the seeds without a `fault_rate` have, provided that the kind "triggered" is
        enabled. Seeds with degraded hosts have none, because their check of restarts needs the
        times of all faults.
        """
        is_drawn = random.Random(f"triggered/{seed}").random() < TRIGGERED_SHARE
        is_possible = TRIGGERED[0] in self.kinds_of(seed) and not self.has_degraded_hosts(seed)
        return is_drawn and is_possible and not self.fault_rate

    def has_reservations(self, seed: int) -> bool:
        """Return whether a seed's LUN has persistent reservations, as three in four do."""
        return random.Random(f"reservations/{seed}").random() < RESERVATIONS_SHARE

    def starts_protected(self, seed: int) -> bool:
        """Return whether HA protects every VM from the start.

        That is the case with `is_protected`, and in six of seven installed pools and new pools with
        a SAN or with degraded hosts. Pools with guests in Ceph and triggered faults have it too.
        """
        is_usual = self.is_installed(seed) or (self.has_san(seed) and not self.log)
        is_usual |= self.has_degraded_hosts(seed)
        is_usual |= self.has_ceph_guests(seed) and self.has_triggered_faults(seed)
        return self.is_protected or (is_usual and seed % 7 != 5)

    def ha_timeout_s(self, seed: int) -> int:
        """Return the HA timeout with which a seed enables HA.

        A real pool keeps its timeout. A fifth of the installed pools have the default timeout, and
        all other pools have the minimum.
        """
        if self.log:
            return self.log_timeout_s
        is_default = self.is_installed(seed) and seed % 25 in {4, 17}
        return TIMEOUT_S_DEFAULT if is_default else TIMEOUT_S_MIN

    def time_scale(self, seed: int) -> float:
        """Return the factor by which a seed's faults are lengthened to suit its HA timeout.

        The factor is 1 unless the seed simulates an installed or a real pool, or degraded hosts.
        """
        if self.has_degraded_hosts(seed):
            return DEGRADED_TIME_SCALE
        is_scaled = self.log or self.is_installed(seed)
        return 1.0 + self.ha_timeout_s(seed) / TIME_SCALE_PERIOD_S if is_scaled else 1.0

    def duration_s(self, seed: int) -> float:
        """Return the duration of a seed's fault phase.

        The default duration is multiplied by `time_scale`, and extended for a pool restore. Any
        other is used as it is.
        """
        if self.fault_phase_s != FAULT_PHASE_S:
            return self.fault_phase_s
        return FAULT_PHASE_S * self.time_scale(seed) + (RESTORE_S if self.restores_pool else 0.0)

    def command(self, seed: int) -> str:
        """Return the `vmpool sim` command line that reproduces a seed with this configuration."""
        defaults = SimulationConfig()
        words = [f"vmpool sim --seed {seed}"]
        if self.log:
            words.append(f"--from-log {shlex.quote(self.log)}")
        words += [
            f"--{name} {value}"
            for name in ("hosts", "masters", "vms", "operations")
            if not (self.log and name in {"hosts", "masters"})
            if (value := getattr(self, name)) != getattr(defaults, name)
        ]
        if self.fault_rate:
            words.append(f"--fault-rate {self.fault_rate}")
        if self.fault_phase_s != defaults.fault_phase_s:
            words.append(f"--hours {self.fault_phase_s / S_PER_HOUR!r}")
        if self.kinds != defaults.kinds:
            words.append(f"--faults {','.join(self.kinds) or 'none'}")
        if self.only:
            words.append(f"--only {','.join(map(str, self.only))}")
        if self.is_protected:
            words.append("--ha")
        if self.uses_san and not self.log:
            words.append("--san")
        flags = {
            "--rewind" if self.rewinds_masters else "--restore": self.restores_pool
            and not self.keeps_log,
            "--rollback": self.rolls_back_srs,
            "--install": self.installs_vms,
            "--move": self.moves_vms,
        }
        words += (flag for flag, is_set in flags.items() if is_set)
        return " ".join(words)
