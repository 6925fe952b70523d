"""Checks that a protected VM does not stay down beside a healthy host with room.

Whether a guest runs and whether a host is healthy is read from the simulated machines, and not from
the conditions that the pool has recorded. A VM may wait while fencing is impossible:

- Its old guest's writes may still reach storage that cannot refuse them
  (docs/design/leases-and-fencing.md#a-live-host-loses-its-storage).
- A live host has an operation on it, and cannot prove that the operation has ended
  (docs/design/host-health.md#a-hung-libvirtd).
"""

from typing import Final

from pool_master.core.ha.planner import is_protected
from pool_master.core.ha.storage_loss import written_srs
from pool_master.core.rules.capacity.placement import fitting_hosts
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state import arguments as args
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Failure
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import HostRef
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.protection import may_stay_down
from vmpool.simulator.memory.impairments import Component
from vmpool.simulator.world.cluster import Cluster, Host

RESTARTS_ARE_ON_TIME: Final = "liveness of protected VMs"
# With the shortest HA timeout, the slowest restarts take about 70 s: that of a guest without paths
# after it has paused, and one whose first start must be cancelled.
DOWNTIME_S_MAX: Final = 80.0


class RestartChecks:
    """Measures how long each protected VM is down without a valid reason."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster, self._checks = cluster, checks
        # By VM and healthy host, the time since which the VM could have run there.
        self._since: dict[tuple[str, str], float] = {}
        self._term = 0
        # The host of each guest that has had a disk error since that host last reached the SAN. The
        # agent resumes such a guest periodically, but its writes only wait and fail again.
        self._without_storage: dict[str, Host] = {}

    def poll(self, *, is_disturbed: bool) -> None:
        """Report the overdue restarts. `is_disturbed` means that another fault may delay them.

        The time begins again with each new leader, as the delay after a storage loss does.
        """
        pool, now = self._checks.pool, self._cluster.loop.time()
        can_restart = pool.record.is_ha_active and not pool.record.ha_awaited_hosts
        is_stable = self._cluster.leader is not None and pool.term == self._term
        self._term = pool.term
        self._without_storage = {
            x.config.vm_uuid: host
            for host in self._cluster.hosts
            for x in self._cluster.store.domains(host.name)
            if x.domid >= 0 and not host.initiator.is_reachable
            if x.disk_error or self._without_storage.get(x.config.vm_uuid) is host
        }
        vms = pool.vms.values() if can_restart and is_stable and not is_disturbed else ()
        self._since = {
            (vm.uuid, host.name): self._since.get((vm.uuid, host.name), now)
            for vm in vms
            if is_protected(vm) and self._is_down(vm) and not self._may_wait(vm)
            for host in map(self._host, fitting_hosts(pool, vm))
            if self._is_healthy(host)
        }
        limit_s = DOWNTIME_S_MAX + self._checks.fencing.longest_grace_period_s
        for (uuid, name), since in self._since.items():
            if now - since > limit_s:
                text = f"{uuid} has been down for {now - since:.0f} s, although {name} could run it"
                self._checks.fail(RESTARTS_ARE_ON_TIME, text)

    def _host(self, ref: HostRef) -> Host:
        uuid = self._checks.pool.hosts[ref].uuid
        return next(host for host in self._cluster.hosts if host.uuid == uuid)

    def _is_healthy(self, host: Host) -> bool:
        is_impaired = self._cluster.impairments[host.name].active or host.daemon.is_hung
        is_off = self._cluster.fabric.is_dead(host.name)
        return not (is_impaired or is_off) and host.initiator.is_reachable

    def _is_down(self, vm: Vm) -> bool:
        domains = (x for _, x in self._cluster.store.find(vm.uuid) if x.domid >= 0)
        is_up = any(not (x.disk_error or x.is_frozen or x.comes_from) for x in domains)
        is_up &= vm.uuid not in self._without_storage
        return not is_up and vm.power_state is not PowerState.SUSPENDED

    def _may_wait(self, vm: Vm) -> bool:
        pool = self._checks.pool
        if any(map(self._lacks_proof, pool.operations_of(vm))):
            return True
        if vm.power_state is PowerState.HALTED:
            return not vm.current_operations and may_stay_down(pool, vm)
        return self._has_unfenceable_writes(vm)

    def _lacks_proof(self, operation: Operation) -> bool:
        """Return whether the operation's live host cannot end it before its fault has ended."""
        if not self._checks.pool.is_reachable(operation.host):
            return False
        host = self._host(operation.host)
        if not isinstance(operation.arguments, args.Start):
            return not self._is_healthy(host)
        return self._is_journal_blocked(host) or host.daemon.holds_starts

    def _is_journal_blocked(self, host: Host) -> bool:
        impairments = self._cluster.impairments[host.name]
        return impairments.has(Component.SYSTEM_DISK, Failure.HANGS, Failure.FULL)

    def _has_unfenceable_writes(self, vm: Vm) -> bool:
        """Return whether a guest has lost its storage, and its host may not be fenced (I42)."""
        host, luns = self._without_storage.get(vm.uuid), self._cluster.san.luns.values()
        if host is None:
            return False
        if self._is_journal_blocked(host):
            return True  # The host cannot report its paths, or confirm that the guest has stopped.
        pool = self._checks.pool
        if not all(type_of(pool.srs[sr]).needs_fencing for sr in written_srs(pool, vm)):
            return True  # Only a LUN can refuse the writes of one host.
        return host.initiator.has_path or not all(lun.has_reservations for lun in luns)
