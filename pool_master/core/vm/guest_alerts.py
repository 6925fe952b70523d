"""Raises and ends the alerts about full file systems and duplicate IP addresses.

Both conditions come from guest agents, which are untrusted. Each condition has one alert when it
begins and one when it ends. The event log records the active conditions, so neither a new leader
nor a dismissed alert causes a repetition. Unknown data neither begins nor ends a condition.

Every alert takes a token from a bucket of its VM, and is postponed while that bucket is empty. An
address alert also takes a token from another VM with that address. A guest that claims the
addresses of many other VMs therefore causes no more alerts than its own bucket permits.

An address alert never names the other VM, which the reader of the alert may not be allowed to see.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from itertools import islice
from typing import Final, NamedTuple

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.networks.vifs import is_internal, traffic_filter, vifs_of
from pool_master.core.schema.units import format_size
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import cached, vms_where
from pool_master.core.state.guest_alerts import GuestAlerts, VmGuestAlertsChanged
from pool_master.core.state.network import Network, Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmGuestMetrics
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.protocol.filesystems import Filesystem
from shared.protocol.guest_limits import GUEST_ALERTS, printable
from shared.settings.definitions import FILESYSTEM_FULL, SHARED_ADDRESSES
from shared.xenapi.enums import MessageClass, PowerState
from shared.xenapi.refs import VmRef

# A full file system recovers when its usage is this many percentage points below the threshold.
HYSTERESIS_PERCENT: Final = 5
# When an address moves between VMs, its previous owner reports that up to one poll (30 s) later.
ADDRESS_GRACE_PERIOD: Final = timedelta(seconds=45)
# Limits the size of one log record. The next check continues with the remaining VMs.
VMS_PER_CHECK_MAX: Final = 20
LISTED_ADDRESSES_MAX: Final = 3
_NO_ALERTS: Final = GuestAlerts()


def decide_filesystem_alerts(
    pool: Pool, context: Context, usage: Mapping[VmRef, Sequence[Filesystem]]
) -> list[Event]:
    """Return the alerts about file systems that have become full or have recovered.

    `usage` has the current file systems of the VMs for which they are known. A file system that is
    missing from its VM's list counts as recovered.
    """
    changes = (
        _check_filesystems(pool, context, pool.vms[ref], filesystems)
        for ref, filesystems in usage.items()
        if ref in pool.vms and filesystems
    )
    return [x for events in islice(filter(None, changes), VMS_PER_CHECK_MAX) for x in events]


def _check_filesystems(
    pool: Pool, context: Context, vm: Vm, filesystems: Sequence[Filesystem]
) -> list[Event]:
    """Return one VM's file system alerts and its updated record, or [] if nothing has changed."""
    config = vm.config.other_config
    threshold = FILESYSTEM_FULL.value_in(
        config if config.get(FILESYSTEM_FULL.key) else pool.record.other_config
    )
    state = vm.guest_alerts or _NO_ALERTS
    current = {printable(x.mount_point): x for x in filesystems} if threshold else {}
    full, full_at, alerts = list[str](), state.filesystem_bucket_full_at, list[Event]()
    for name in state.full_filesystems:
        found = current.get(name)
        if found and found.percent > threshold - HYSTERESIS_PERCENT:
            full.append(name)
        else:
            status = f"{found.percent}% full" if found else "no longer monitored"
            text = f"The file system {name} of {vm.config.name_label} is {status}."
            alerts.append(_alert(context, vm, catalog.VM_FILESYSTEM_OK, text, about=name))
    for name, found in current.items():
        if name not in full and found.percent >= threshold and _has_token(full_at, context):
            full.append(name)
            full_at = _take_token(full_at, context)
            text = (
                f"The file system {name} of {vm.config.name_label} is {found.percent}% full, with "
                f"{format_size(found.size - found.used)} available. Delete files in the guest, or "
                "enlarge its disk and the file system."
            )
            alerts.append(_alert(context, vm, catalog.VM_FILESYSTEM_FULL, text, about=name))
    if not alerts:
        return []
    state = with_changes(state, full_filesystems=tuple(full), filesystem_bucket_full_at=full_at)
    return [*alerts, VmGuestAlertsChanged(vm=vm.ref, alerts=state)]


class _Conflict(NamedTuple):
    """An address that a VM shares with other VMs in `network`.

    `confirmed` lists the VMs, possibly including this one, whose reports are known to be current.
    """

    address: str
    network: Network
    confirmed: tuple[VmRef, ...]


def decide_address_alerts(pool: Pool, context: Context) -> list[Event]:
    """Return the alerts about duplicate addresses that have appeared or have been resolved.

    A VM has at most one active alert, which ends when none of its addresses is a duplicate.
    """
    conflicts = _find_conflicts(pool, context.now)
    changed: dict[VmRef, GuestAlerts] = {}
    alerts: list[Event] = []

    def state_of(ref: VmRef) -> GuestAlerts:
        return changed.get(ref) or pool.vms[ref].guest_alerts or _NO_ALERTS

    def has_token(ref: VmRef) -> bool:
        return _has_token(state_of(ref).address_bucket_full_at, context)

    resolved = (vm for vm in vms_where(pool, _has_address_alert) if vm.ref not in conflicts)
    for vm in islice(resolved, VMS_PER_CHECK_MAX):
        text = f"{vm.config.name_label} no longer has a duplicate IP address."
        alerts.append(_alert(context, vm, catalog.VM_DUPLICATE_ADDRESS_ENDED, text))
        changed[vm.ref] = with_changes(state_of(vm.ref), has_duplicate_address=False)
    for ref, found in conflicts.items():
        if len(alerts) >= VMS_PER_CHECK_MAX:
            break
        if state_of(ref).has_duplicate_address or not has_token(ref):
            continue
        confirmed = [x for x in found if ref in x.confirmed and len(x.confirmed) > 1]
        others = (other for x in confirmed for other in x.confirmed if other != ref)
        if (other := next(filter(has_token, others), None)) is None:
            continue
        for payer in (ref, other):
            full_at = _take_token(state_of(payer).address_bucket_full_at, context)
            changed[payer] = with_changes(state_of(payer), address_bucket_full_at=full_at)
        changed[ref] = with_changes(changed[ref], has_duplicate_address=True)
        alerts.append(_duplicate_alert(context, pool.vms[ref], confirmed))
    return [*alerts, *(VmGuestAlertsChanged(vm=ref, alerts=x) for ref, x in changed.items())]


def _has_address_alert(vm: Vm) -> bool:
    return vm.guest_alerts is not None and vm.guest_alerts.has_duplicate_address


def _duplicate_alert(context: Context, vm: Vm, conflicts: Sequence[_Conflict]) -> Event:
    listed = [f"{x.address} in {x.network.config.name_label}" for x in conflicts]
    text = (
        f"{vm.config.name_label} has the same IP address as another VM: "
        f"{join_truncated(listed, LISTED_ADDRESSES_MAX)}. `vmpool vm list` shows the addresses of "
        "VMs. Change the address in one of the guests. If the address is shared on purpose, add it "
        f"to the setting `{SHARED_ADDRESSES.key}` of the VMs or of the network."
    )
    return _alert(context, vm, catalog.VM_DUPLICATE_ADDRESS, text)


@cached
def _shared_addresses(pool: Pool) -> tuple[tuple[str, dict[VmRef, VmGuestMetrics]], ...]:
    """Return the addresses that must be unique but that several guests report, with the reports."""
    reporters: dict[str, dict[VmRef, VmGuestMetrics]] = {}
    for metrics in pool.vm_guest_metrics.values():
        for address in metrics.networks.values():
            reporters.setdefault(address, {})[metrics.vm] = metrics
    return tuple(x for x in reporters.items() if len(x[1]) > 1 and _must_be_unique(x[0]))


def _find_conflicts(pool: Pool, now: datetime) -> dict[VmRef, list[_Conflict]]:
    """Return the duplicate addresses of each VM, except those that its settings permit."""
    conflicts: dict[VmRef, list[_Conflict]] = {}
    for address, reports in _shared_addresses(pool):
        for network, refs in _group_by_segment(pool, address, reports):
            confirmed = tuple(ref for ref in refs if _is_confirmed(pool, reports[ref], now))
            for ref in refs if len(refs) > 1 else ():
                if not _is_shared(address, pool.vms[ref], network):
                    conflicts.setdefault(ref, []).append(_Conflict(address, network, confirmed))
    return conflicts


def _must_be_unique(address: str) -> bool:
    try:
        parsed = ip_address(address)
    except ValueError:
        return False
    is_local = parsed.is_link_local or parsed.is_loopback
    return not (is_local or parsed.is_unspecified or parsed.is_multicast)


def _group_by_segment(
    pool: Pool, address: str, reports: Mapping[VmRef, VmGuestMetrics]
) -> Iterator[tuple[Network, list[VmRef]]]:
    """Yield each network segment with the running or paused VMs that use `address` in it.

    An internal network is a separate segment on each host.
    """
    segments: dict[tuple[str, str], tuple[Network, dict[VmRef, None]]] = {}
    for ref, metrics in reports.items():
        vm = pool.vms.get(ref)
        if vm is None or vm.power_state not in {PowerState.RUNNING, PowerState.PAUSED}:
            continue
        devices = {key.partition("/")[0] for key, x in metrics.networks.items() if x == address}
        for vif in vifs_of(pool, ref):
            network = pool.networks[vif.config.network]
            if vif.config.device in devices and _is_connected(vif, network):
                host = vm.resident_on if is_internal(pool, network) else ""
                segments.setdefault((network.ref, host), (network, {}))[1][ref] = None
    return ((network, list(refs)) for network, refs in segments.values())


def _is_connected(vif: Vif, network: Network) -> bool:
    is_blocked, _, _ = traffic_filter(network.config, vif.config)
    return vif.currently_attached and not is_blocked


def _is_confirmed(pool: Pool, metrics: VmGuestMetrics, now: datetime) -> bool:
    """Return whether a report is current, and is old enough for other guests to have reported."""
    vm = pool.vms[metrics.vm]
    is_running = vm.power_state is PowerState.RUNNING and not pool.is_host_offline(vm)
    return metrics.live and is_running and abs(now - metrics.last_updated) >= ADDRESS_GRACE_PERIOD


def _is_shared(address: str, vm: Vm, network: Network) -> bool:
    configs = (vm.config.other_config, network.config.other_config)
    return any(
        ip_address(address) in x for each in configs for x in SHARED_ADDRESSES.value_in(each)
    )


def _has_token(full_at: datetime, context: Context) -> bool:
    return GUEST_ALERTS.permitted_at(full_at.timestamp()) <= context.now.timestamp()


def _take_token(full_at: datetime, context: Context) -> datetime:
    charged = GUEST_ALERTS.charge(full_at.timestamp(), context.now.timestamp())
    return datetime.fromtimestamp(charged, UTC)


def _alert(context: Context, vm: Vm, alert_type: AlertType, text: str, *, about: str = "") -> Event:
    return new_alert_event(
        f"{context.command_id}/{vm.uuid}/{alert_type}/{about}",
        alert_type,
        text,
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
        about=about,
    )
