"""pool.preview_patch: what a patch run would do on one machine.

The run itself follows this preview, so clients show the same decisions that it makes.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from msgspec.structs import asdict

from pool_master.core.hosts.update_order import SMALL_POOL
from pool_master.core.maintenance.evacuation import plan_for_query
from pool_master.core.maintenance.evacuation_plan import guests_to_evacuate
from pool_master.core.maintenance.evacuation_steps import summarize_error
from pool_master.core.maintenance.package_reports import machine_name
from pool_master.core.maintenance.reboot import reboot
from pool_master.core.migration.disk_migration import DRY_RUN
from pool_master.core.rules.calls import call
from pool_master.core.rules.host_conditions import (
    Effect,
    conditions_of,
    describe_condition,
    effect_of,
)
from pool_master.core.schema.datamodel import query, record_of
from pool_master.core.state.evacuation import MovedDisks
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import NATS_SERVERS_KEY
from pool_master.core.state.vm import Vm
from shared.protocol.codec import datetime_from_us
from shared.settings.definitions import EVACUATION_MOVES_DISKS, GUESTS_AT_HOST_STOP
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    InvalidValue,
    NoHostsAvailable,
    VmRequiresSr,
    XenApiError,
)
from shared.xenapi.patching import PackageReport, PatchGuests
from shared.xenapi.refs import NULL_HOST, VmRef

# The assumptions behind the expected downtime.
MIGRATION_S: Final = 1
HOST_REBOOT_S: Final = 300
GUEST_RESTART_S: Final = 120
MEMORY_BYTES_PER_S: Final = 200 << 20
_METHODS: Final = (PatchGuests.MIGRATE, PatchGuests.MOVE, PatchGuests.SUSPEND, PatchGuests.SHUTDOWN)


@call(query, of="pool", returns=record_of("patch_preview"))
def preview_patch(
    pool: Pool,
    machine: str,
    *,
    security_only: bool = False,
    guests: PatchGuests = PatchGuests.DEFAULT,
    allow_overcommit: bool = False,
) -> dict[str, Any]:
    """vmpool extension: return what pool.patch would do on the machine with this UUID.

    The result is as current as the last pool.check_packages.

    - `name`, and `disabled`: why the machine is skipped, or empty.
    - `updates`: the package, installed, available and is_security of each update. `kept_back` names
      the packages that are not installed, and `omitted` counts the updates beyond the first 300.
    - `reboot_reasons`: why a reboot is expected, and `pauses_HA`: whether that reboot pauses HA.
    - `options`: for each value of `guests`, its `error` or its longest `downtime` (seconds) and the
      `size` of its copies (bytes). It has only `migrate` if that works or no reboot is expected.
    - `method`: the option that applies, or empty if that is not possible.
    - `guests`: the `name`, `action`, `destination` and `downtime` of each guest. The action is the
      method, `stay`, or `blocked`.
    - `outdated`: the `ref`, `name` and `destination` of each guest that runs an old QEMU. The
      destination is null unless the guest can migrate without copying a disk.
    - `obstacles`: why the run would not start, apart from an empty `method`.
    - `allow_overcommit`: whether the evacuation ignores the failover plan.
    - `is_rebooting`: the host is stopping, or has booted since the machine's last report.
    """
    if machine not in pool.record.machines:
        raise InvalidValue("machine", machine)
    known, host = pool.record.packages.get(machine), pool.host_of_uuid(machine)
    report = known.report if known else PackageReport(disabled="it has not reported its packages")
    updates = report.installable(is_security_only=security_only)
    reasons = [*report.reboot_reasons]
    reasons += [f"{x.package} is updated" for x in updates if x.needs_reboot and x.installed]
    allow_overcommit |= len(pool.hosts) <= SMALL_POOL
    options: dict[str, dict[str, Any]] = {PatchGuests.MIGRATE.value: _option()}
    if host and reasons:
        options = dict(_options(pool, host, allow_overcommit=allow_overcommit))
    method = PatchGuests.MIGRATE if len(options) == 1 else _resolve(pool, guests)
    is_possible = not options[method]["error"]
    action = "stay" if not reasons else method.value if is_possible else "blocked"
    masters = [x for x, y in pool.record.machines.items() if y.get(NATS_SERVERS_KEY, "0") != "0"]
    return {
        "name": machine_name(pool, machine),
        "disabled": report.disabled,
        "updates": [asdict(each) for each in updates],
        "kept_back": [each.package for each in report.updates if each.is_kept_back],
        "omitted": report.omitted,
        "reboot_reasons": reasons,
        "pauses_HA": pool.record.ha_enabled and machine in masters and len(masters) <= SMALL_POOL,
        "options": options,
        "method": method.value if is_possible else "",
        "guests": _guest_entries(pool, host, action) if host else [],
        "outdated": _outdated_entries(pool, host) if host and known else [],
        "obstacles": [*filter(None, [report.response.problem]), *_faults(pool, host)],
        "allow_overcommit": allow_overcommit,
        "is_rebooting": host is not None
        and (host.pending_power_action is not None or host.boot_id not in {"", report.boot_id}),
    }


def _resolve(pool: Pool, guests: PatchGuests) -> PatchGuests:
    if guests is not PatchGuests.DEFAULT:
        return guests
    method = PatchGuests(GUESTS_AT_HOST_STOP.value_in(pool.record.other_config))
    moves_disks = EVACUATION_MOVES_DISKS.value_in(pool.record.other_config) == "on"
    return PatchGuests.MOVE if method is PatchGuests.MIGRATE and moves_disks else method


def _option(*, error: str = "", downtime: int = 0, size: int = 0) -> dict[str, Any]:
    return {"error": error, "downtime": downtime, "size": size}


def _options(
    pool: Pool, host: Host, *, allow_overcommit: bool
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each way to reboot the host, as found by a trial of host.reboot, until migration works."""
    context, vms = replace(DRY_RUN, now=datetime_from_us(pool.time_us)), _guests(pool, host)
    for method in _METHODS:
        moved = MovedDisks.RUNNING if method is PatchGuests.MOVE else MovedDisks.NONE
        way = PatchGuests.MIGRATE if method is PatchGuests.MOVE else method
        try:
            reboot(
                pool, context, host, guests=way, allow_overcommit=allow_overcommit, move_disks=moved
            )
        except XenApiError as error:
            yield method.value, _option(error=_describe(pool, error))
            continue
        if vms and way is not PatchGuests.MIGRATE and not _is_enabled_by_boot(host):
            yield method.value, _option(error="the host stays disabled, so no guest would return")
            continue
        copies = plan_for_query(pool, host, moved).copies if method is PatchGuests.MOVE else {}
        downtime = max((_downtime_s(vm, method) for vm in vms), default=0)
        size = sum(each.sizes.total() for each in copies.values())
        yield method.value, _option(downtime=downtime, size=size)
        if method is PatchGuests.MIGRATE:
            return


def _is_enabled_by_boot(host: Host) -> bool:
    return host.enabled or host.is_disabled_until_boot


def _describe(pool: Pool, error: XenApiError) -> str:
    if isinstance(error, HaOperationWouldBreakFailoverPlan):
        return "that would break the failover plan, unless overcommitment is allowed"
    named = (pool.vms.get(VmRef(each)) for each in error.description)
    vm, reason = next(filter(None, named), None), summarize_error(error.description)
    if error.description[0] == VmRequiresSr.code:
        reason = "it has a disk or CD that no other host can reach"
    elif error.description[0] == NoHostsAvailable.code:
        reason = "no other host can take it"
    return f"{vm.config.name_label}: {reason}" if vm else reason


def _guests(pool: Pool, host: Host) -> list[Vm]:
    return sorted(guests_to_evacuate(pool, host.ref), key=lambda vm: vm.config.name_label)


def _downtime_s(vm: Vm, action: str) -> int:
    if action == PatchGuests.SUSPEND:
        return HOST_REBOOT_S + 2 * vm.config.memory_static_max // MEMORY_BYTES_PER_S
    if action == PatchGuests.SHUTDOWN:
        return HOST_REBOOT_S + GUEST_RESTART_S
    return MIGRATION_S if action in {PatchGuests.MIGRATE, PatchGuests.MOVE} else 0


def _guest_entries(pool: Pool, host: Host, action: str) -> list[dict[str, Any]]:
    moved = MovedDisks.RUNNING if action == PatchGuests.MOVE else MovedDisks.NONE
    is_moving = action in {PatchGuests.MIGRATE, PatchGuests.MOVE}
    plan, entries = plan_for_query(pool, host, moved) if is_moving else None, []
    for vm in _guests(pool, host):
        other = plan.destinations.get(vm.ref) if plan else None
        entries.append(
            {
                "name": vm.config.name_label,
                "action": PatchGuests.MIGRATE.value
                if plan and vm.ref not in plan.copies
                else action,
                "destination": pool.hosts[other].name_label if other else "",
                "downtime": _downtime_s(vm, action),
            }
        )
    return entries


def _outdated_entries(pool: Pool, host: Host) -> list[dict[str, str]]:
    known = pool.record.packages[host.uuid].outdated_guests
    vms = [vm for vm in _guests(pool, host) if known.get(vm.ref) == vm.incarnation]
    hosts = plan_for_query(pool, host, MovedDisks.NONE).destinations if vms else {}
    return [
        {"ref": vm.ref, "name": vm.config.name_label, "destination": hosts.get(vm.ref, NULL_HOST)}
        for vm in vms
    ]


def _faults(pool: Pool, host: Host | None) -> list[str]:
    """Return why a host is not healthy."""
    if host is None:
        return []
    if not pool.is_reachable(host.ref):
        return ["its agent does not respond"]
    faults = (x for x in conditions_of(pool, host.ref) if effect_of(x) > Effect.WARNING)
    return [describe_condition(pool, each) for each in faults]
