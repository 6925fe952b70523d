"""Explains why a host is unavailable, degraded, disabled, or not connected to an SR or network."""

import shlex
from collections.abc import Iterable, Iterator, Mapping

from pool_master.core.explain.reason_types import EventSelector, Reason, Topic, last_events
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.capacity.load import host_load, is_overloaded
from pool_master.core.rules.host_conditions import (
    conditions_of,
    describe_condition,
    describe_effect,
    effect_of,
    find_condition,
    is_shared_by_all,
)
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.networks.link_conditions import describe_remedy
from pool_master.core.rules.networks.pifs import pif_ids, pif_on
from pool_master.core.rules.storage.disks import pbd_of
from pool_master.core.state.host import Host, RecordedCondition
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.hardware.host_conditions import Dependency, Failure
from shared.xenapi.host_status import HostState, HostStatus
from shared.xenapi.refs import HostRef


def host_reasons(pool: Pool, host: Host) -> Iterator[Reason]:
    """Yield a reason for each abnormal condition of a host, except unresponsiveness."""
    yield from unavailability_reasons(pool, host)
    yield from condition_reasons(pool, host, conditions_of(pool, host.ref))
    yield from (removal := [*_removal_reasons(pool, host)])
    if not (host.enabled or removal):
        auto_enable = (
            " It is enabled automatically after its next boot."
            if host.is_disabled_until_boot
            else ""
        )
        advice = f"Enable it when the maintenance is finished.{auto_enable}"
        yield Reason(
            f"{host.name_label} is disabled and accepts no new VMs",
            advice,
            last_events(host.ref, "HostDisabled"),
        )
    yield from _pending_update_reasons(pool, host)
    yield from _overload_reasons(pool, host)
    for sr in pool.srs.values():
        yield from sr_disconnection_reasons(pool, sr, host)
    for network in pool.networks.values():
        yield from network_disconnection_reasons(pool, network, host)


def sr_reasons(pool: Pool, sr: Sr) -> Iterator[Reason]:
    """Yield a reason for each host that is not connected to the SR, or has a condition about it."""
    for host in pool.hosts.values():
        yield from sr_disconnection_reasons(pool, sr, host)
        yield from _subject_reasons(pool, host, (Dependency.STORAGE, sr.uuid))


def network_reasons(pool: Pool, network: Network) -> Iterator[Reason]:
    """Yield a reason for each host that lacks the network, or has a condition about it."""
    for host in pool.hosts.values():
        yield from network_disconnection_reasons(pool, network, host)
        yield from _subject_reasons(pool, host, (Dependency.NETWORK, network.config.bridge))


def _subject_reasons(pool: Pool, host: Host, key: tuple[Dependency, str]) -> Iterator[Reason]:
    return condition_reasons(pool, host, (x for x in host.reported_conditions if x.key == key))


def unavailability_reasons(pool: Pool, host: Host) -> Iterator[Reason]:
    """Yield the reason why a host is unavailable, or nothing if it is reachable."""
    if pool.is_reachable(host.ref):
        return
    stop_request: tuple[EventSelector, ...] = ()
    if host.has_planned_stop:
        advice = f"A {host.pending_power_action} was requested. The host rejoins the pool when it has booted."
        stop_request = last_events(host.ref, "DeviceOperationAccepted")
    elif host.is_unreachable:
        advice = (
            "The host is unreachable, but may still be running guests. To restart them "
            "elsewhere, make sure that its machine is powered off. Then confirm that with "
            f"“Declare dead…” in the web UI, or with `vmpool host declare-dead {shlex.quote(host.name_label)} "
            "--reason WHY`."
        )
    else:
        advice = "Check its power and network. The host rejoins the pool when its agent responds."
    lost = last_events(host.ref, "HostDeclaredDead", "HostBecameUnreachable", "HostJoined")
    topic = f"{Topic.HOST_UNAVAILABLE}:{host.name_label}"
    yield Reason(
        f"{host.name_label} is not available", advice, lost, related=stop_request, topic=topic
    )


def unresponsiveness_reasons(
    hosts: Iterable[Host], statuses: Mapping[HostRef, HostStatus]
) -> Iterator[Reason]:
    """Yield a reason for each host that is marked as unresponsive.

    `statuses` is the result of `host_statuses`. It is empty for a past state of the
    pool.
    """
    for host in hosts:
        if not host.is_unresponsive:
            continue
        status = statuses.get(host.ref, HostStatus(HostState.UNRESPONSIVE))
        advice = (
            "It is sending heartbeats again, and gets new work once they have been steady for a "
            "while. If this lasts for minutes, check its network for packet loss."
            if status.state is HostState.RECOVERING
            else "It has missed its heartbeats. New work goes to other hosts, and operations "
            "that need this host wait. Check its power and network. If its machine is "
            f"off, confirm that with `vmpool host declare-dead {shlex.quote(host.name_label)} --reason "
            "WHY`."
        )
        yield Reason(
            f"{host.name_label} is {status.text}",
            advice,
            last_events(host.ref, "HostUnresponsive"),
            stable_state=""
            if status.failover_in_s is None
            else f"{host.name_label} is {status.state}",
        )


def condition_reasons(
    pool: Pool, host: Host, conditions: Iterable[RecordedCondition]
) -> Iterator[Reason]:
    """Yield a reason for each of these conditions of the host, the most severe first.

    Missed heartbeats are left to `unresponsiveness_reasons`.
    """
    for condition in sorted(conditions, key=effect_of, reverse=True):
        if condition.dependency is Dependency.HEARTBEAT:
            continue
        advice = f"{describe_effect(condition)} {describe_remedy(pool, host, condition)}"
        peers = (x for x in pool.hosts if x != host.ref and pool.is_reachable(x))
        is_common = any(find_condition(pool, x, *condition.key) for x in peers)
        if is_common and is_shared_by_all(pool, condition):
            advice = f"All hosts have this condition, so look for a common cause. {advice}"
        kind = "SrKeyRevoked" if condition.failure is Failure.FENCED else "HostConditionBegan"
        fields = f'"dependency":"{condition.dependency}","failure":"{condition.failure}"'
        fields += f',"subject":"{condition.subject}"' if condition.subject else ""
        contains = condition.subject if condition.failure is Failure.FENCED else fields
        yield Reason(
            f"On {host.name_label}, {describe_condition(pool, condition, with_detail=True)}",
            advice,
            (EventSelector(kind, host.ref, contains),),
            topic=f"{Topic.HOST_CONDITION}:{host.name_label}",
        )


def _overload_reasons(pool: Pool, host: Host) -> Iterator[Reason]:
    """Yield a reason if the host is overloaded."""
    if is_overloaded(host, pool.time_us):
        yield Reason(
            f"{host.name_label} is overloaded",
            f"Its guests use {100 * host_load(pool, host.ref):.0f} % of its CPUs. `vmpool host "
            "balance` shows the migration that would relieve it, or why there is none.",
            last_events(host.ref, "HostLoadChanged"),
        )


def _removal_reasons(pool: Pool, host: Host) -> Iterator[Reason]:
    """Yield the progress of a host's removal from the pool, if it is being removed."""
    if task := pool.ejection_of(host.uuid):
        step = pool.tasks[task].name_description if task in pool.tasks else ""
        yield Reason(
            f"{host.name_label} is being removed from the pool",
            f"Current step: {step or 'none yet'}. If the removal makes no progress, check that"
            " vmpool-machine is running on the leader's machine.",
            last_events(host.ref, "EjectionAccepted"),
        )


def _pending_update_reasons(pool: Pool, host: Host) -> Iterator[Reason]:
    """Yield a reason if a rolling update has not yet installed its version on this host.

    Nothing is yielded if the host's version is unknown.
    """
    update, installed = pool.record.software_update, host.software_version.get("vmpool", "")
    if "version" not in update or installed in {"", update["version"]}:
        return
    advice = (
        "Machines are updated one at a time. Each waits until the VMs of the previous one "
        "have returned."
    )
    if step := update.get("error") or update.get("step"):
        advice += f" Current status: {step.rstrip('.')}."
    request = EventSelector("FieldSet", pool.record.ref, "set_software_update")
    yield Reason(
        f"{host.name_label} is waiting for the update to {update['version']}", advice, (request,)
    )


def sr_disconnection_reasons(pool: Pool, sr: Sr, host: Host) -> Iterator[Reason]:
    """Yield a reason if a host's PBD for an SR is unplugged, or a shared SR has none for it."""
    pbd = pbd_of(pool, sr.ref, host.ref)
    if (pbd is None and not sr.shared) or (pbd is not None and pbd.currently_attached):
        return
    last_error = _last_error(pool, host, catalog.PBD_PLUG_FAILED_ON_SERVER_START, sr.uuid)
    advice = (
        f"VMs with disks in this SR cannot run on the host. {last_error}Fix the cause, and then "
        f"reconnect the SR (vmpool sr plug {sr_name(pool, sr)!r})."
    )
    causes = (
        last_events(sr.ref, "SrCreated")
        if pbd is None
        else last_events(pbd.ref, "PbdDetached", "PbdCreated")
    )
    yield Reason(f"{host.name_label} is not connected to {sr.name_label}", advice, causes)


def network_disconnection_reasons(pool: Pool, network: Network, host: Host) -> Iterator[Reason]:
    """Yield a reason if a network has PIFs, but no attached PIF on this host."""
    has_others = any(pif.network == network.ref for pif in pool.pifs.values())
    pif = pif_on(pool, host.ref, network.ref)
    if not has_others or (pif is not None and pif.currently_attached):
        return
    name, bridge = network.config.name_label, network.config.bridge
    trunk = pool.networks.get(network.uplink.trunk) if network.uplink else None
    ref, _ = pif_ids(pool, host.ref, bridge)
    last_error = _last_error(pool, host, catalog.PIF_PLUG_FAILED, network.uuid)
    if pif is not None and network.uplink is not None:
        remedy = "To connect it, click “Retry” for this network in the web UI."
    elif trunk is not None:
        remedy = (
            "The host connects automatically once it is connected to "
            f"{trunk.config.name_label}, which carries this VLAN."
        )
    else:
        remedy = (
            f"To connect the host, create the bridge {bridge} on its machine (vmpool network "
            "bridge)."
        )
    yield Reason(
        f"{host.name_label} is not connected to {name}",
        f"VMs in this network cannot run on the host. {last_error}{remedy}",
        last_events(ref, "PifForgotten", "PifUnplugged"),
        related=last_events(network.ref, "NetworkCreated"),
    )


def _last_error(pool: Pool, host: Host, alert_type: AlertType, about: str) -> str:
    """Return a sentence that quotes the host's active alert of this type, or "" if none.

    `about` is the UUID of the SR or network that the alert must concern.
    """
    alert = active_alert(pool, alert_type, host.uuid, about)
    return f"The last attempt failed: {alert.body.rstrip('.')}. " if alert else ""
