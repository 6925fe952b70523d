"""The safety-critical source files that are mutated, and the tests that must catch their mutants.

List the tests of a group with the cheapest and likeliest first. `FILE::PATTERN` selects the tests
whose names start with a regular expression. Nightly tests do not run.

Code that only a test with root, a real Ceph or a real guest can reach is not listed, because those
tests cannot run in the sandbox: rados_script.py, and the block jobs of a live merge in libvirt.
"""

from dataclasses import dataclass
from typing import Final

_AGENT: Final = "tests/integration/agent"
_HOSTS: Final = "tests/integration/hosts"
_BACKUP: Final = "tests/integration/backup"
_STORAGE: Final = "tests/contract/storage"
_AGENT_CORE: Final = "tests/unit/host_agent/core"
_AGENT_SHELL: Final = "tests/unit/host_agent/shell"
_CORE: Final = "tests/unit/pool_master/core"
_SCENARIOS: Final = r"tests/sim/test_scenarios.py::test_scenario_passes\["
_LEASE_SCENARIOS: Final = _SCENARIOS + (
    "(agent-is-restarted-slowly|agent-restarts-beside|declare-dead|host-and-leader-die|power-cut"
    "|machine-is-copied|many-fall-silent]|master-restarted-before|only-master-keeps"
    "|storage-returns|switch-restarts-beside|timeout-and-(promises|a-new-boot)|timeout-is-lowered"
    "|timeout-without-a-watchdog|unresponsive-host-and)"
)
_SAN_SCENARIOS: Final = _SCENARIOS + "(san-(agent|fence|keys|late|sta|without)|ceph-frozen-host)"


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """Source files with common tests.

    Attributes:
        is_traced: whether the tests run the sources in their own process. Only the tests that reach
            a mutated line then run. Otherwise all of them do.
    """

    area: str
    sources: tuple[str, ...]
    tests: tuple[str, ...]
    is_traced: bool = True


def _modules(package: str, names: str) -> tuple[str, ...]:
    return tuple(f"{package}/{name}.py" for name in names.split())


def _tests(package: str, names: str) -> tuple[str, ...]:
    return tuple(f"{package}/test_{name}.py" for name in names.split())


GROUPS: Final = (
    Group(
        area="leases",
        sources=(
            *_modules("host_agent/core/control", "lease storage_heartbeat"),
            *_modules("host_agent/shell/lease", "loop lease_journal peers"),
            *_modules("host_agent/shell/lease", "storage_heartbeat share_heartbeats"),
        ),
        tests=(
            *_tests(f"{_AGENT_CORE}/control", "lease lease_counted storage_heartbeat"),
            "tests/contract/test_storage_heartbeat_contract.py",
            *_tests(f"{_AGENT_SHELL}/lease", "loop lease_journal storage_heartbeat"),
            *_tests(_AGENT, "agent_lease agent_freezing agent_renewal"),
            f"{_AGENT}/test_agent_process.py::.*(peer|certificates|impersonate|revoked)",
            *_tests(f"{_AGENT_SHELL}/lease", "hardware_watchdog"),
            *_tests(_HOSTS, "failsafe_declared_dead"),
            _LEASE_SCENARIOS,
        ),
    ),
    Group(
        area="leases",
        sources=(
            *_modules("pool_master/core/leases", "lease authority first_lease grace_period"),
            *_modules("pool_master/core/leases", "heartbeats machine_identity"),
            "pool_master/shell/hosts/failure_detector.py",
        ),
        tests=(
            *_tests(f"{_CORE}/leases", "lease authority heartbeats machine_identity newcomers"),
            *_tests(f"{_CORE}/ha", "timeout"),
            *_tests(_HOSTS, "failure_detector power_fencing failsafe_declared_dead"),
            _LEASE_SCENARIOS,
        ),
    ),
    Group(
        area="self-fencing",
        sources=("host_agent/shell/lease/self_fencing.py", "pool_master/core/ha/bindings.py"),
        tests=(
            *_tests(f"{_AGENT_SHELL}/lease", "self_fencing loop"),
            *_tests(f"{_CORE}/ha", "bindings pause timeout"),
            *_tests(_AGENT, "agent_freezing agent_lease"),
            "tests/property/test_unbound_guests.py",
            _LEASE_SCENARIOS,
        ),
    ),
    Group(
        area="self-fencing",
        sources=_modules(
            "host_agent/shell/lease", "watchdog_pipe watchdog_takeover kernel_watchdog"
        ),
        tests=(
            *_tests(f"{_AGENT_SHELL}/lease", "watchdog_pipe kernel_watchdog watchdog"),
            *_tests(f"{_AGENT_SHELL}/lease", "watchdog_takeover"),
            *_tests(_AGENT, "watchdog watchdog_faults"),
        ),
    ),
    Group(
        area="self-fencing",
        sources=_modules(
            "host_agent/shell/lease",
            "watchdog watchdog_guests watchdog_device watchdog_state watchdog_workers",
        ),
        tests=(
            *_tests(
                f"{_AGENT_SHELL}/lease", "watchdog watchdog_guests watchdog_state watchdog_workers"
            ),
            *_tests(f"{_AGENT_SHELL}/lease", "hardware_watchdog kernel_watchdog watchdog_takeover"),
            *_tests(_AGENT, "watchdog watchdog_faults"),
        ),
        is_traced=False,
    ),
    Group(
        area="power-fencing",
        sources=(
            "pool_master/core/ha/fence_devices.py",
            *_modules("pool_master/shell/hosts", "power_fencing fence_checks fencing"),
        ),
        tests=(
            *_tests(_HOSTS, "power_fencing fence_agents"),
            "tests/contract/test_fence_device_contract.py",
            f"{_CORE}/storage/test_sr_access.py::test_(a_key_is_preempted_only|without_reserv)",
            f"{_CORE}/jobs/test_temporary_vms.py::test_no_host_is_powered_off",
            _SCENARIOS + "(fence-device|only-master-regains|stuck-host-(boots|is))",
        ),
    ),
    Group(
        area="storage-fencing",
        sources=(
            "pool_master/core/rules/storage/sr_access.py",
            *_modules("pool_master/core/storage", "sr_access reservation_keys ceph_access"),
            "pool_master/shell/hosts/sr_requests.py",
            *_modules("host_agent/shell/storage", "sr_session pool_coordinator"),
            *_modules("host_agent/shell/storage/ceph", "session clients"),
            "host_agent/shell/luns/reservations.py",
        ),
        tests=(
            *_tests(f"{_CORE}/storage", "sr_access ceph_access"),
            *_tests(
                f"{_AGENT_SHELL}/storage", "sr_session ceph_session reservation_reports lock_probes"
            ),
            "tests/unit/pool_master/shell/hosts/test_sr_requests.py",
            *_tests(f"{_AGENT_SHELL}/luns", "reservations"),
            *_tests(_STORAGE, "rbd_clients"),
            *_tests(_AGENT, "unrecorded_clients"),
            "tests/property/test_sr_access.py",
            _SAN_SCENARIOS,
        ),
    ),
    Group(
        area="storage-fencing",
        sources=(
            "pool_master/core/recovery/locked_disks.py",
            "host_agent/shell/qemu/lost_locks.py",
            "shared/storage/disk_locks.py",
        ),
        tests=(
            *_tests(f"{_CORE}/ha", "locked_disks"),
            *_tests(f"{_AGENT_SHELL}/qemu", "lost_locks"),
        ),
    ),
    Group(
        area="merges",
        sources=(
            "pool_master/core/rules/storage/merges.py",
            *_modules("pool_master/core/storage", "coalescing merges"),
        ),
        tests=(
            *_tests(f"{_CORE}/storage", "coalescing"),
            f"{_CORE}/test_decision_limits.py::test_merges_are",
            *_tests(f"{_CORE}/vm", "live_snapshots"),
            *_tests(f"{_CORE}/protection/host_replication", "failover"),
            *_tests(f"{_CORE}/protection/site_replication", "primary_site"),
            "tests/property/test_storage_invariants.py",
        ),
    ),
    Group(
        area="merges",
        sources=(
            "host_agent/shell/commands/merges.py",
            *_modules("host_agent/shell/images", "merges offline_merges"),
        ),
        tests=(
            *_tests(f"{_AGENT_SHELL}/commands", "merges"),
            *_tests(_STORAGE, "offline_merges merges"),
        ),
    ),
    Group(
        area="merges",
        sources=("host_agent/shell/images/deadman.py",),
        tests=_tests(f"{_AGENT_SHELL}/images", "deadman"),
        is_traced=False,
    ),
    Group(
        area="backup-store",
        sources=(
            *_modules("vmpool/backup/store", "directory prune file_io images locks lock_files"),
            *_modules("vmpool/backup/store", "recording compression compaction"),
            "shared/backup/retention.py",
        ),
        tests=(
            *_tests("tests/unit/shared/backup", "retention"),
            *_tests(_BACKUP, "store_locks store_writes prune_faults"),
            *_tests(_BACKUP, "backup_store backup_checksums compression backup_maintenance"),
            *_tests(_BACKUP, "backup_listing backup_processes target_check ownership"),
        ),
    ),
)

SOURCES: Final = {source: group for group in GROUPS for source in group.sources}
