"""Turns the conditions that an agent reports into events, which record only the changes.

The agent applies the hysteresis. The limits here protect the event log from a faulty agent.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from pool_master.core.log.events import Event, HostConditionBegan, HostConditionEnded
from pool_master.core.rules.host_conditions import Effect, effect_of, sr_of
from pool_master.core.rules.networks.pifs import needs_uplink, pifs_of
from pool_master.core.rules.networks.vifs import guest_networks
from pool_master.core.state.network import Network, Pif
from pool_master.core.state.pool import Pool
from pool_master.core.storage.disk_configs import storage_config
from shared.hardware.host_conditions import (
    CONDITIONS_MAX,
    Dependency,
    HostCondition,
    of_disks,
    without_disks,
)
from shared.process.control_characters import sanitize_line
from shared.protocol.fields import struct_from
from shared.protocol.guest_limits import printable
from shared.protocol.messages import HostDependencies, HostNetwork
from shared.xenapi.refs import HostRef, PbdRef

DETAIL_LENGTH_MAX: Final = 500
# Per dependency, for subjects that are neither an SR nor a network of the pool.
OTHER_SUBJECTS_MAX: Final = 8


def decide_conditions(pool: Pool, ref: HostRef, reported: Iterable[HostCondition]) -> list[Event]:
    """Return the events that make a host's recorded conditions equal to the reported ones.

    A change of the detail alone causes no event.
    """
    host = pool.hosts.get(ref)
    if host is None:
        return []
    current = _valid_conditions(pool, reported)
    known = {x.key: x.failure for x in host.reported_conditions}
    events: list[Event] = [
        HostConditionBegan(
            host=ref,
            dependency=x.dependency,
            failure=x.failure,
            subject=x.subject,
            detail=_printable_detail(x.detail),
        )
        for key, x in current.items()
        if known.get(key) is not x.failure
    ]
    ended = (key for key in known if key not in current)
    return events + [HostConditionEnded(host=ref, dependency=x, subject=y) for x, y in ended]


def dependencies_of(pool: Pool, host: HostRef) -> HostDependencies:
    """Return the plugged SRs and the networks that a host must probe, and its recorded conditions.

    The networks are those of its attached PIFs and of its guests. The latter include internal
    networks. A bridge that has vanished counts while any VM has a VIF in its network. A network has
    a `device` only if it needs an uplink.
    """
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host))
    srs = (storage_config(pool, pbd.SR, host) for pbd in pbds if pbd.currently_attached)
    pifs = {pif.network: pif for pif in pifs_of(pool, host)}
    networks = {pif.network for pif in pifs.values() if pif.currently_attached}
    networks |= {x for x in pifs if pifs[x].has_vanished and pool.linked_refs("network.VIFs", x)}
    networks |= guest_networks(pool, host)
    heartbeat_sr = pool.srs.get(pool.record.heartbeat_SR)
    recorded = [struct_from(HostCondition, x) for x in pool.hosts[host].reported_conditions]
    return HostDependencies(
        heartbeat_sr=heartbeat_sr.uuid if heartbeat_sr else "",
        srs=tuple(filter(None, srs)),
        networks=tuple(
            _expected_link(pool, pool.networks[x], pifs.get(x)) for x in sorted(networks)
        ),
        conditions=without_disks(recorded),
        disk_conditions=of_disks(recorded),
    )


def _expected_link(pool: Pool, network: Network, pif: Pif | None) -> HostNetwork:
    if pif is None:
        return HostNetwork(bridge=network.config.bridge)
    return HostNetwork(
        bridge=network.config.bridge,
        device=pif.device if needs_uplink(pool, pif) else "",
        libvirt_network=pif.libvirt_network,
    )


def _valid_conditions(
    pool: Pool, reported: Iterable[HostCondition]
) -> dict[tuple[Dependency, str], HostCondition]:
    """Return the reported conditions by key, without duplicates and those beyond the limits.

    Conditions about an SR or a bridge that the pool does not know are dropped, because no VM of the
    pool depends on them. So are the conditions that only the leader can observe.
    """
    conditions = [x for x, _ in zip(reported, range(CONDITIONS_MAX), strict=False)]
    has_networks = any(x.dependency is Dependency.NETWORK for x in conditions)
    bridges = {x.config.bridge for x in pool.networks.values()} if has_networks else set()
    valid: dict[tuple[Dependency, str], HostCondition] = {}
    counts = Counter[Dependency]()
    for condition in conditions:
        dependency, subject = condition.key
        counts[dependency] += 1
        if dependency is Dependency.STORAGE:
            is_valid = bool(sr_of(pool, condition))
        elif dependency is Dependency.NETWORK:
            is_valid = subject in bridges
        else:
            is_valid = counts[dependency] <= OTHER_SUBJECTS_MAX and subject == printable(subject)
        if is_valid and effect_of(condition) is not Effect.DELAYED:
            valid.setdefault(condition.key, condition)
    return valid


def _printable_detail(text: str) -> str:
    """Return the detail as one short line that XML-RPC can carry."""
    line = sanitize_line(" ".join(text[:DETAIL_LENGTH_MAX].split()))
    return "".join(map(printable, line))
