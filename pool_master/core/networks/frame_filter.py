"""Computes the frame filter policy for all hosts, and exemptions for server VMs."""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.rules.networks.vifs import INTERNAL_NETWORKS, vifs_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import Index
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.limits.names import is_guest_address
from shared.protocol.guest_networks import GuestNic
from shared.protocol.requests.frame_filter import FRAME_FILTER, FilterPolicy, FilterReport
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef

# Limits for one host's report, which is untrusted and is sent on to all other hosts.
ATTACHMENTS_MAX: Final = 32
ADDRESSES_MAX: Final = 32
TEXT_CHARACTERS_MAX: Final = 64


def truncate_report(report: FilterReport) -> FilterReport:
    """Return a host's frame filter report, cut to the limits and without invalid server addresses.

    An overlong address is dropped, and an overlong bridge name becomes "".
    """

    def texts(values: Collection[str]) -> tuple[str, ...]:
        return tuple(x for x in values if len(x) <= TEXT_CHARACTERS_MAX)[:ADDRESSES_MAX]

    attachments = (
        replace(
            x, addresses=texts(x.addresses), macs=texts(x.macs), bridge="".join(texts([x.bridge]))
        )
        for x in report.attachments[:ATTACHMENTS_MAX]
    )
    serving = list(report.serving_vms.items())[:ADDRESSES_MAX]
    return replace(
        report,
        attachments=tuple(attachments),
        servers=tuple(filter(is_guest_address, texts(report.servers))),
        serving_vms={address: vm for address, vm in serving if is_guest_address(address)},
    )


_VIFS_WITH_EXCEPTIONS: Final = Index[Vif](
    "vifs", lambda vif: vif.config.frame_filter_exempt or bool(vif.config.frame_filter_allowed)
)


def filter_policy(
    pool: Pool, reports: Mapping[str, FilterReport], masters: Mapping[str, bool]
) -> FilterPolicy:
    """Return the frame filter (anti-spoofing) policy that the leader sends to all hosts.

    The policy lists the addresses of hosts, masters and storage servers that guests must not claim,
    and the VIFs that are exempt.

    Args:
        pool: The pool's state.
        reports: The last report of each host, by UUID.
        masters: Whether each master is running, by its host name or address.
    """
    hosts = sorted(pool.hosts.values(), key=lambda host: host.uuid)
    live = [host for host in hosts if pool.is_reachable(host.ref)]
    # A joining host may be a guest, and must be able to connect before it can be recognized.
    joined = [(x.address, pool.is_reachable(x.ref)) for x in hosts if x.has_been_live]
    machines, storage = [*masters.items(), *joined], list(_storage_servers(pool))
    servers = {name for name, is_in_use in (*machines, *storage) if is_in_use}
    offline = {name for name, _ in machines} - servers
    servers.update(x for host in hosts if host.uuid in reports for x in reports[host.uuid].servers)
    exempt = (
        GuestNic(pool.vms[vif.config.VM].uuid, vif.config.MAC.lower())
        for vif in _VIFS_WITH_EXCEPTIONS.find(pool)
        if vif.config.frame_filter_exempt
    )
    allowed = (
        (GuestNic(pool.vms[vif.config.VM].uuid, vif.config.MAC.lower()), address)
        for vif in _VIFS_WITH_EXCEPTIONS.find(pool)
        for address in vif.config.frame_filter_allowed[:ADDRESSES_MAX]
        if is_guest_address(address)
    )
    return FilterPolicy(
        hosts={x.uuid: reports[x.uuid].attachments if x.uuid in reports else None for x in hosts},
        servers=tuple(sorted(servers)),
        offline=tuple(sorted(offline)),
        unplugged=tuple(sorted({name for name, _ in storage} - servers)),
        exempt=tuple(sorted(exempt)),
        allowed=tuple(sorted(allowed)),
        guest_bridges=tuple(sorted(x.config.bridge for x in pool.networks.values() if x.uplink)),
        # Only a host that manages its own networks can run the filter.
        is_complete=all(
            FRAME_FILTER in host.capabilities or INTERNAL_NETWORKS not in host.capabilities
            for host in live
        ),
    )


def _storage_servers(pool: Pool) -> Iterator[tuple[str, bool]]:
    """Yield each storage server of each PBD, and whether the PBD is plugged."""
    for pbd in pool.pbds.values():
        for server in type_of(pool.srs[pbd.SR]).parse(pbd.device_config).servers:
            yield server, pbd.currently_attached


def decide_exemptions(pool: Pool, host: HostRef, serving_vms: Mapping[str, str]) -> list[ev.Event]:
    """Return the events that let guests keep the server addresses for which they answer.

    `serving_vms` maps each such address to a VM's UUID, as reported by `host`. VMs that are not
    resident on `host` are ignored. The address is added to `frame_filter_allowed` of the VM's
    non-exempt VIFs, up to ADDRESSES_MAX, and an alert is raised if that changes a VIF. A guest can
    impersonate a server that is down, so it is never exempted from the whole filter.
    """
    events: list[ev.Event] = []
    for vm in filter(None, map(pool.vm_of_uuid, dict.fromkeys(serving_vms.values()))):
        addresses = sorted(address for address, uuid in serving_vms.items() if uuid == vm.uuid)
        if vm.resident_on != host:
            continue
        changes = [
            ev.FieldSet(object_class="VIF", ref=vif.ref, field="frame_filter_allowed", value=wanted)
            for vif in vifs_of(pool, vm.ref)
            for allowed in [vif.config.frame_filter_allowed]
            if (wanted := tuple(dict.fromkeys((*allowed, *addresses)))[:ADDRESSES_MAX]) != allowed
            and not vif.config.frame_filter_exempt
        ]
        if not changes:
            continue
        events += changes
        body = (
            f"VM {vm.config.name_label} is the only machine that answers for {', '.join(addresses)},"
            " which the pool uses as a host, master or storage server. The frame filter allows the"
            " VM to keep this address. If the VM is not that server, shut it down and clear"
            " frame_filter_allowed on its VIFs."
        )
        identity = f"{catalog.VM_EXEMPTED_FROM_FRAME_FILTER}/{pool.sequence}/{vm.uuid}"
        events.append(
            new_alert_event(
                identity,
                catalog.VM_EXEMPTED_FROM_FRAME_FILTER,
                body,
                cls=MessageClass.VM,
                obj_uuid=vm.uuid,
            )
        )
    return events
