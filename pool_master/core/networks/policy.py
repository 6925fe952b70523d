"""Computes what each host needs for security groups and private networks, and records its key.

See docs/design/access-control.md#security-groups.
"""

import hashlib
from collections.abc import Collection, Iterable
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.host_keys import has_revoked_keys, is_member
from pool_master.core.rules.alerts import alerts_of
from pool_master.core.rules.networks.security_groups import group_named
from pool_master.core.rules.networks.vifs import private_networks, vifs_of
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import cached
from pool_master.core.state.host import Host
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.codec import encode
from shared.protocol.guest_networks import (
    PRIVATE_NETWORKS,
    FilteredNic,
    GuestNic,
    Mesh,
    MeshPeer,
    NetworkPolicy,
    PolicyResponse,
    is_tunnel_key,
)
from shared.settings.definitions import NIC_CONNECTIONS
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef, VmRef

# The rules in one response. A group has at most a tenth of that.
RESPONSE_CHARACTERS_MAX: Final = 2 << 20
ALERT_INTERVAL_S: Final = 3_600


def _digest(value: object) -> str:
    return hashlib.sha256(encode(value)).hexdigest()[:32]


EMPTY_DIGEST: Final = _digest(NetworkPolicy())


@cached
def _group_digest(pool: Pool, name: str) -> str:
    """Return the digest of a group's rules, or "" if the group is missing."""
    return _digest(group.config.rules) if (group := group_named(pool, name)) else ""


def group_digests(pool: Pool, vif: Vif) -> tuple[str, ...]:
    """Return the digests by which the host knows a VIF's groups."""
    return tuple(filter(None, (_group_digest(pool, x) for x in vif.config.security_groups)))


@cached
def _filtered_vifs(pool: Pool, vm: VmRef) -> tuple[tuple[GuestNic, tuple[str, ...]], ...]:
    configs = (vif.config for vif in vifs_of(pool, vm) if vif.config.security_groups)
    return tuple((GuestNic(pool.vms[vm].uuid, x.MAC.lower()), x.security_groups) for x in configs)


@cached
def _host_nics(pool: Pool, host: HostRef) -> tuple[tuple[GuestNic, tuple[str, ...]], ...]:
    """Return the filtered NICs of the VMs that run on a host or are about to, with their groups."""
    return tuple(x for vm in pool.residents_of(host) for x in _filtered_vifs(pool, vm))


@cached
def _peers(pool: Pool) -> dict[HostRef, MeshPeer]:
    """Return the hosts of the mesh. A host leaves it when its other keys are revoked.

    One that has lost the capability stays, because its guests may still use its tunnel.
    """
    bridges = {network.config.bridge for network in private_networks(pool)}
    return {
        host.ref: MeshPeer(
            name=host.name_label,
            number=host.tunnel_number,
            key=host.tunnel_key,
            address=host.address,
            is_live=pool.is_reachable(host.ref),
            is_expected=PRIVATE_NETWORKS in host.capabilities
            and not any(
                (x.dependency, x.failure) == (Dependency.NETWORK, Failure.FAILS)
                and x.subject in bridges
                for x in host.reported_conditions
            ),
        )
        for host in pool.hosts.values()
        if host.tunnel_key and is_member(pool, host) and not has_revoked_keys(pool, host)
    }


@cached
def _tunnels(pool: Pool) -> dict[int, int]:
    return {network.tunnel_id: network.config.MTU for network in private_networks(pool)}


@cached
def _mesh(pool: Pool, host: HostRef) -> Mesh:
    if not (networks := _tunnels(pool)):
        return Mesh()
    peers = _peers(pool)
    if host not in peers:
        return Mesh(networks=networks)
    others = tuple(peer for ref, peer in peers.items() if ref != host)
    return Mesh(networks=networks, number=peers[host].number, peers=others)


@cached
def _connections_max(pool: Pool) -> int:
    return NIC_CONNECTIONS.value_in(pool.record.other_config)


@cached
def host_policy(pool: Pool, host: HostRef) -> tuple[NetworkPolicy, str]:
    """Return a host's policy and its digest."""
    found = _host_nics(pool, host)
    digests = {name: _group_digest(pool, name) for _, names in found for name in names}
    nics = tuple(
        FilteredNic(nic, tuple(digests[x] for x in names if digests[x])) for nic, names in found
    )
    most = _connections_max(pool) if nics else 0
    policy = NetworkPolicy(nics=nics, connections_max=most, mesh=_mesh(pool, host))
    return policy, _digest(policy)


def policy_response(pool: Pool, host: HostRef, known: Collection[str]) -> PolicyResponse:
    """Return a host's policy with the rules of the groups that it lacks, as far as they fit."""
    groups, size = dict[str, tuple[str, ...]](), 0
    for name in dict.fromkeys(x for _, names in _host_nics(pool, host) for x in names):
        group, digest = group_named(pool, name), _group_digest(pool, name)
        if group and digest not in known and size < RESPONSE_CHARACTERS_MAX:
            groups[digest] = group.config.rules
            size += sum(map(len, group.config.rules))
    policy, digest = host_policy(pool, host)
    vms = tuple(pool.vms[vm].uuid for vm in pool.residents_of(host))
    return PolicyResponse(term=pool.term, digest=digest, policy=policy, groups=groups, vms=vms)


def decide_tunnel_key(pool: Pool, ref: HostRef, key: str) -> list[ev.Event]:
    """Return the event that records a host's new public key. Another host's key is ignored."""
    host = pool.hosts.get(ref)
    if host is None or key == host.tunnel_key or not is_tunnel_key(key):
        return []
    if any(key == other.tunnel_key for other in pool.hosts.values()):
        return []
    number = host.tunnel_number or 1 + max(other.tunnel_number for other in pool.hosts.values())
    return [nev.HostTunnelKeyRecorded(host=ref, key=key, number=number)]


def decide_limit_alerts(
    pool: Pool, context: Context, host: Host, limited: Iterable[GuestNic]
) -> list[ev.Event]:
    """Return an alert for each of a host's guests that has reached its limit of connections."""
    uuids = {nic.vm_uuid for nic in limited}
    text = (
        f"has reached its limit of {_connections_max(pool)} connections, so new ones were dropped."
        f" If the traffic is legitimate, raise the pool's setting {NIC_CONNECTIONS.key}."
    )
    vms = (vm for ref in pool.residents_of(host.ref) if (vm := pool.vms[ref]).uuid in uuids)
    return [
        x
        for vm in vms
        for x in _alert(pool, context, vm, catalog.VM_CONNECTION_LIMIT_REACHED, text)
    ]


def decide_uncopied_connections(
    pool: Pool, context: Context, vm_uuid: str, why: str
) -> list[ev.Event]:
    """Return the warning that a migration has left connections behind."""
    vm = pool.vm_of_uuid(vm_uuid)
    text = f"has migrated, but not all of its connections were copied ({why})."
    return _alert(pool, context, vm, catalog.VM_CONNECTIONS_NOT_COPIED, text) if vm else []


def _alert(pool: Pool, context: Context, vm: Vm, kind: AlertType, text: str) -> list[ev.Event]:
    """Return an alert about a VM, unless it has a recent one of this kind."""
    ages = (context.now - alert.timestamp for alert in alerts_of(pool, kind, vm.uuid, ""))
    if any(age.total_seconds() < ALERT_INTERVAL_S for age in ages):
        return []
    identity, body = f"{context.command_id}/{vm.uuid}", f"{vm.config.name_label} {text}"
    return [new_alert_event(identity, kind, body, cls=MessageClass.VM, obj_uuid=vm.uuid)]
